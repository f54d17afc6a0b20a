"""`weft tune`: hyperparameter search over the options of a task and its pattern. Each trial is an ordinary run."""

import warnings

with warnings.catch_warnings():  # in a notebook, Optuna's unused progress bar would ask for ipywidgets
    warnings.filterwarnings("ignore", "IProgress not found")
    import optuna  # noqa: F401
