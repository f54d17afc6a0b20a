"""File-backed datasets for ``Task.data()``, for data that does not fit in memory."""

from weft.data.schema import Column, Schema
from weft.data.shards import Shards

__all__ = ["Column", "Schema", "Shards"]
