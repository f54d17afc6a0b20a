"""Codecs that use fused CPU kernels if Numba is installed, and plain torch otherwise."""
