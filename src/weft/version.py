"""The version of Weft. The package metadata is read from this file."""

__version__ = "0.9.0"
