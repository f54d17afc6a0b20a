"""`weft compare`: train one task under several patterns with the same budget, and recommend the fastest."""
