"""The comparisons with which a worker verifies itself during a run. ``weft.verification`` lists their outcomes."""
