"""Decoding of stored data that may be damaged or untrusted."""
