"""Sparse embedding tables, of which a worker holds only the rows in use and a server only its shard."""
