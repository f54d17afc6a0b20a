"""Tools for finished runs: compare parameters, list checkpoints, and export or query the model."""
