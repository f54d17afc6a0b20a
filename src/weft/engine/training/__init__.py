"""The training loop, the replica that it trains, and the gradient all-reduce that patterns share."""
