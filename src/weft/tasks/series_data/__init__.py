"""Time series in files: which column, in which order, where they have gaps, and what stands for a missing value."""
