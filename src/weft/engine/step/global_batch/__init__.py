"""Computations across the local batches of one step: ``weft.gather`` and ``SyncBatchNorm``."""
