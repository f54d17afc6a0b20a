"""Commands that start many runs: `weft compare`, `weft tune`, `weft chaos` and `weft doctor`."""
