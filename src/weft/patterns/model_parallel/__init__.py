"""Model-parallel patterns: sharded, tensor, pipeline and mesh.

``pattern`` holds their options, and ``base`` what they share. The launcher uses ``planning/`` to check and plan a run
without importing torch. ``preflight/`` inspects the model and tests the split with simulated peers. ``sharding/``,
``tensor/`` and ``pipeline/`` each implement one axis of the mesh as an ``Axis`` (see ``axis``), and ``replica/``
combines them in a worker.
"""
