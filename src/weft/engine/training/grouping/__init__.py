"""Micro-batches of examples with similar lengths, for tasks that define ``example_length``."""
