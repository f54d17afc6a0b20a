"""The training loop, data loading and gradient exchange that patterns share."""
