"""The base class of Weft's function modes."""

from __future__ import annotations

from typing import Any

import torch
from torch.overrides import TorchFunctionMode


class FunctionMode(TorchFunctionMode):
    """A mode whose ``__torch_function__`` is compiled only as a part of the code that calls it.

    After a graph break in a loop, torch.compile would compile that method by itself. It would then reuse the result for
    another tensor method, and silently compute the wrong function.
    """

    def __init_subclass__(cls) -> None:
        frames: Any = torch._C._dynamo.eval_frame
        skip = frames._FrameAction.SKIP
        frames.set_code_exec_strategy(cls.__torch_function__.__code__, frames._FrameExecStrategy(skip, skip))
