"""Model-parallel patterns: sharded, tensor, pipeline and mesh.

Each pattern has a module here, and ``base`` holds what they share. The launcher uses ``forecast/`` to check and plan a
run without importing torch. ``preflight`` inspects the model and tests the split with simulated peers. ``replica/``
runs in each worker. ``tensor/`` and ``pipeline/`` hold the code that is specific to those mesh axes.
"""
