"""Files: the run folder, atomic writes, and JSON decoding with bounded depth."""
