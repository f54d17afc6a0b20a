"""`weft chaos`: a run whose processes are killed and frozen, checked against an undisturbed twin."""
