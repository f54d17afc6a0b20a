"""`weft tune`: hyperparameter search over the options of a task and its pattern. Each trial is an ordinary run."""
