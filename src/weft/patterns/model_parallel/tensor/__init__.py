"""Tensor parallelism: large weight matrices are split across workers."""
