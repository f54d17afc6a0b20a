"""The cache of validators never changes which options a class accepts."""

import pydantic
import pytest

from weft.errors import ConfigError
from weft.settings.options import construct, defaults_of


def test_options_follow_a_class_that_is_changed_in_place():
    """IPython's autoreload replaces the methods of a class, and keeps the class itself."""

    class Task:
        def __init__(self, size: int = 1):
            self.size = size

    def edited(self, size: float = 2.0, depth: int = 3):
        self.size = size

    assert construct(Task, {"size": "4"}, "task").size == 4
    Task.__init__ = edited
    assert defaults_of(Task) == {"size": 2.0, "depth": 3}
    assert construct(Task, {"size": "0.5"}, "task").size == 0.5


def test_constraints_in_a_default_are_checked():
    class Task:
        def __init__(self, lr: float = pydantic.Field(0.1, gt=0)):
            self.lr = lr

    with pytest.raises(ConfigError, match="greater than 0"):
        construct(Task, {"lr": -1}, "task")
