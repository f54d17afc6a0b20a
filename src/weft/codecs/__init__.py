"""Gradient compression codecs, and the error feedback that compensates for their compression error.

Codecs work only on tensors and never communicate themselves. A codec yields requests such as ``Sum`` (base.py),
and the caller performs the communication. The same code therefore runs across processes and in a single-process test.
"""
