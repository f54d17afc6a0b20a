"""`weft tune`: a search over the settings of a task and its pattern, in which each trial is an ordinary run."""
