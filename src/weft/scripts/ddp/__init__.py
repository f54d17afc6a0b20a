"""Runs unmodified scripts that use ``DistributedDataParallel``, directly or through a framework.

``interception`` wraps torch's functions, and passes their calls to the ``DDPRun`` in ``run``. That replaces each
wrapper's gradient reducer (``reducer``). Under ``localsgd`` and ``gossip``, ``local_models`` decides when to average.
"""
