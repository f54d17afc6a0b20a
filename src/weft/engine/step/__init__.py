"""One training step on one worker: its micro-batches, its passes and the interface of its exchange."""
