"""Codecs that use fused CPU kernels if Numba is installed (``weft[fast]``), and plain torch otherwise."""
