"""Registry of the built-in tasks.

The tasks use generated data, data that is installed with Python or scikit-learn, or the user's files. Importing this
module imports neither the tasks nor torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple


class Shipped(NamedTuple):
    """A built-in task: its "module:Class" path, a one-line summary, and the option that takes a data file, if any."""

    target: str
    summary: str
    file: str = ""


TASKS: dict[str, Shipped] = {
    "digits": Shipped(
        "weft.tasks.digits:Digits", "a small CNN reads 1,797 scanned handwritten digits (scikit-learn's)"
    ),
    "digits-mlp": Shipped("weft.tasks.digits:DigitsMLP", "a multi-layer perceptron on the same digits"),
    "codelm": Shipped(
        "weft.tasks.codelm:CodeLM", "a byte-level transformer on the source text of Python's standard library"
    ),
    "field": Shipped(
        "weft.tasks.field:Field", "16 sensors see a patch each of a photograph (scikit-learn's), and learn the whole"
    ),
    "fraud": Shipped(
        "weft.tasks.fraud:Fraud",
        "1 fraudulent card transaction in 100, by embeddings of card and merchant (generated data, not real)",
    ),
    "diabetes": Shipped(
        "weft.tasks.diabetes:Diabetes", "regression: how far diabetes went in 442 patients (scikit-learn's)"
    ),
    "hospitals": Shipped(
        "weft.tasks.hospitals:Hospitals", "five hospitals tell malignant tumours, by records that stay with them"
    ),
    "keyboard": Shipped(
        "weft.tasks.keyboard:Keyboard",
        "which word comes next? Each package of the standard library writes in its own way",
    ),
    "synthetic": Shipped(
        "weft.tasks.synthetic:Synthetic",
        "clients that each label examples by a model of their own (generated; Synthetic(alpha, beta) of the FedProx paper)",
    ),
    "series": Shipped(
        "weft.tasks.series:Series",
        "a GRU forecasts the Mackey-Glass series (generated), or a column of your own CSV file",
        file="data",
    ),
    "wordvec": Shipped(
        "weft.tasks.wordvec:WordVec",
        "word vectors (skip-gram) of Python's standard library, or of your own text",
        file="text",
    ),
    "recommend": Shipped(
        "weft.tasks.recommend:Recommend",
        "which functions will a file of the standard library call? Matrix factorisation",
    ),
    "text": Shipped(
        "weft.tasks.text:Text", "the same transformer on your own text files, streamed: --data FILE", file="data"
    ),
}


def check_file(task: str, options: Mapping[str, Any]) -> None:
    """Raise DataError if a built-in task's data file is missing, so that the run fails before any slow setup."""
    file = str(options.get(TASKS[task].file, "none")) if task in TASKS else "none"
    if file != "none":
        from weft.data.shards import check_there

        check_there(file)
