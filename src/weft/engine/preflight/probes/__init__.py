"""The probes, each of which runs a task on a few examples to answer one question about it."""
