"""`weft doctor`, which checks that a machine can train with every pattern."""
