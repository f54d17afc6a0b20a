"""Registry of the built-in tasks.

The tasks use generated data, data that is installed with Python or scikit-learn, or the user's files. Importing this
module imports neither the tasks nor torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from weft.errors import ConfigError
from weft.utils.urls import is_url


class BuiltinTask(NamedTuple):
    """A registry entry for a built-in task.

    Attributes:
        target: Import path of the task class, as "module:Class".
        summary: A one-line description.
        file: Name of the task option that holds the path of the user's data file, or "" if there is none.
    """

    target: str
    summary: str
    file: str = ""


TASKS: dict[str, BuiltinTask] = {
    "digits": BuiltinTask(
        "weft.tasks.digits:Digits", "A small CNN that classifies scikit-learn's 1,797 handwritten digits."
    ),
    "digits-mlp": BuiltinTask(
        "weft.tasks.digits:DigitsMLP", "A multilayer perceptron that classifies the same handwritten digits."
    ),
    "codelm": BuiltinTask(
        "weft.tasks.codelm:CodeLM", "A byte-level transformer trained on the source of Python's standard library."
    ),
    "field": BuiltinTask(
        "weft.tasks.field:Field", "A neural field that fits a scikit-learn photograph from 16 sensors, one per patch."
    ),
    "fraud": BuiltinTask(
        "weft.tasks.fraud:Fraud",
        "Card fraud detection with card and merchant embeddings (generated data, 1% fraud).",
    ),
    "diabetes": BuiltinTask(
        "weft.tasks.diabetes:Diabetes", "Regression of diabetes progression on scikit-learn's 442 patients."
    ),
    "hospitals": BuiltinTask(
        "weft.tasks.hospitals:Hospitals",
        "Tumor classification across five simulated hospitals that do not share their records.",
    ),
    "keyboard": BuiltinTask(
        "weft.tasks.keyboard:Keyboard",
        "Next-word prediction, with each package of the standard library as a client.",
    ),
    "synthetic": BuiltinTask(
        "weft.tasks.synthetic:Synthetic",
        "The FedProx paper's Synthetic(alpha, beta), with one labeling model per client (generated data).",
    ),
    "series": BuiltinTask(
        "weft.tasks.series:Series",
        "A GRU that forecasts the Mackey-Glass series (generated) or a column of your CSV file.",
        file="data",
    ),
    "wordvec": BuiltinTask(
        "weft.tasks.wordvec:WordVec",
        "Skip-gram word vectors trained on Python's standard library or on your own text.",
        file="text",
    ),
    "recommend": BuiltinTask(
        "weft.tasks.recommend:Recommend",
        "Matrix factorization that predicts which functions a standard library file calls.",
    ),
    "text": BuiltinTask(
        "weft.tasks.text:Text", "The codelm transformer, streaming your own text files (--data FILE).", file="data"
    ),
}


def check_file(task: str, options: Mapping[str, Any]) -> None:
    """Raise DataError if a built-in task's data file is missing, so that the run fails before any slow setup."""
    file = str(options.get(TASKS[task].file, "none")) if task in TASKS else "none"
    if is_url(file) and task != "text":
        raise ConfigError(f"The task {task} cannot read a URL. Download the file, and pass its path.")
    if file != "none":
        from weft.data.shards import check_files_exist

        check_files_exist(file)
