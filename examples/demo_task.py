"""The task of `make demo`: a one-block transformer that learns the source of Python's standard library."""

from dataclasses import dataclass
from typing import Literal

import weft
from weft.tasks.codelm import CodeLM


@dataclass
class TinyLM(CodeLM):
    defaults = weft.Defaults(batch=1024, steps=36)

    size: Literal["tiny"] = "tiny"
    layers: int = 1
    seq_len: int = 16
    lr: float = 0.004
    test_windows: int = 2048
