"""The coordinator, which assigns work and closes batches, and its election after a server fails."""
