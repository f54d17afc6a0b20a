"""What a checkpoint holds about a worker, and how it is loaded."""
