"""`weft chaos`: a run with injected faults, checked against an undisturbed twin."""
