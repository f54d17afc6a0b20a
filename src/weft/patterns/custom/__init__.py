"""The base class of patterns that users write in their own files."""
