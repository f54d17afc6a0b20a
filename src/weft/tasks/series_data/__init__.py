"""Loading of time series from tables, with detection of row order, gaps and missing values."""
