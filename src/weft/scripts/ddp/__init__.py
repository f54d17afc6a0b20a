"""Runs unmodified scripts that use ``DistributedDataParallel``, directly or through a framework.

``interception`` wraps torch's functions, and passes their calls to the ``DDPRun`` in ``run``. That gives each
wrapper a hook (``comm_hooks``), which learns from ``reducer`` when gradients are ready. Under ``localsgd`` and
``gossip``, ``local_models`` decides when to average.
"""
