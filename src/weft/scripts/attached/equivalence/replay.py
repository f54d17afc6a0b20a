"""Removes the harmless differences between a single process and several workers during the equivalence check.

Dropout and ``torch.randperm`` are disabled. The single process records its other random tensors and its BatchNorm
statistics, and the workers reuse the recorded values.
"""

from __future__ import annotations

import os
import pickle
import sys
import traceback
from collections import Counter
from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_map_only

from weft.scripts.attached.local_batches import LocalBatch
from weft.scripts.hints import is_script_file

aten = torch.ops.aten


class Tape:
    """A file-backed store in which the single process records values for the workers to read later."""

    def __init__(self, folder: Path, records: bool) -> None:
        self.folder = folder
        self.records = records

    def exchange(self, key: Sequence[object], value: Any) -> Any:
        """Save ``value`` under ``key`` in the single process, or read the saved value on a worker.

        The single process gets ``value`` back. A worker gets None if nothing was saved under ``key``.
        """
        path = self.folder / "-".join(map(str, key))
        if not self.records:
            to_own_gpu = {"cuda:0": "cuda"}  # the single process used the first GPU
            return torch.load(path, to_own_gpu, weights_only=False) if path.exists() else None
        try:  # clone, because a view would be saved with its whole storage
            torch.save(tree_map_only(Tensor, lambda tensor: tensor.detach().clone(), value), path)
        except (TypeError, AttributeError, pickle.PicklingError):  # then workers use their own value
            path.unlink(missing_ok=True)
        return value

    def drop(self, key: Sequence[object]) -> None:
        (self.folder / "-".join(map(str, key))).unlink(missing_ok=True)


class Replay(TorchDispatchMode):
    """A dispatch mode that records or replays random operations and BatchNorm statistics.

    It stays active until the process exits.
    """

    def __init__(self, tape: Tape) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.tape = tape
        self.dtypes = set[torch.dtype]()  # the dtypes of all floating-point results
        self.switched_off = set[str]()
        self.unreplayed = set[str]()  # sources of randomness that make the workers differ from the single process
        self._position: tuple[int, ...] = ()
        # counted per grad mode, because only worker 0 may sample previews
        self._counts = Counter[bool]()
        self._pid = os.getpid()
        self.draws = 0  # random operations with gradients enabled
        self.is_order_known = True  # a custom collate_fn may sort the examples
        self._shares: list[LocalBatch] = []
        self._batch_norm = F.batch_norm
        F.batch_norm = self._fixed_batch_norm

    def begin_batch(self, position: tuple[int, ...], share: LocalBatch) -> None:
        self._position = position
        self._counts = Counter()
        self.is_order_known = True
        self._shares = [share, *self._shares[:3]]  # the script may fetch ahead, or use several loaders

    def paused(self) -> AbstractContextManager[Any]:
        return _disable_current_modes()

    def _exchange(self, value: Any) -> Any:
        self._counts[mode := torch.is_grad_enabled()] += 1
        with self.paused():
            return self.tape.exchange(("draw", *self._position, mode, self._counts[mode]), value)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if os.getpid() != self._pid:
            return func(*args, **kwargs)
        if torch.Tag.nondeterministic_seeded in func.tags:
            return self._draw(func, list(args), kwargs)
        result = func(*args, **kwargs)
        if isinstance(result, Tensor) and result.is_floating_point():
            self.dtypes.add(result.dtype)
        return result

    def _draw(self, func: Any, args: list[Any], kwargs: dict[str, Any]) -> Any:
        if func is aten.bernoulli_.float and not is_called_by_script():  # dropout on a CPU, and stochastic depth
            self.switched_off.add("dropout")
            return args[0].fill_(1)
        if func.overloadpacket is aten.randperm:
            self.switched_off.add("torch.randperm")
            return func(*args, **kwargs).sort().values
        for place, argument in enumerate(func._schema.arguments):  # fused kernels, such as attention
            if argument.name in ("dropout", "dropout_p") or (func is aten.native_dropout.default and place == 1):
                if place < len(args) and args[place]:
                    self.switched_off.add("dropout")
                    args[place] = 0.0
                return func(*args, **kwargs)
        result = func(*args, **kwargs)
        if not isinstance(result, Tensor):
            return result
        signature = [str(func), *(each for each in args if isinstance(each, int | float))]
        self.draws += torch.is_grad_enabled()
        recorded = self._exchange([signature, result])
        if not self.tape.records:
            part = self._own_part(recorded[1], result.shape) if recorded and recorded[0] == signature else None
            if part is None:
                self.unreplayed.add(f"torch.{func.overloadpacket.__name__}")
            else:
                result.copy_(part)
        return result

    def _own_part(self, whole: Tensor, shape: torch.Size) -> Tensor | None:
        """Slice this worker's rows out of a random tensor that the single process sampled for the global batch.

        Args:
            whole: The recorded tensor.
            shape: The shape of the tensor that this worker sampled.

        Returns:
            A tensor of that shape, or None if the two shapes do not correspond to any recent batch.
        """
        if whole.shape == shape:
            return whole
        if whole.dim() != len(shape) or any(local_size > size for local_size, size in zip(shape, whole.shape)):
            return None
        for share in self._shares:
            for dim, (local_size, size) in enumerate(zip(shape, whole.shape)):
                if local_size < size and local_size * share.total == size * (share.stop - share.start):
                    if size != share.total or not self.is_order_known:  # then the rows are only a guess
                        self.unreplayed.add("torch, for rows in an unknown order")
                    rows = whole.narrow(dim, size * share.start // share.total, local_size)
                    return rows[tuple(map(slice, shape))]  # a worker's sequences may be padded to a shorter length
        return None

    def _fixed_batch_norm(
        self,
        input: Tensor,
        running_mean: Tensor | None,
        running_var: Tensor | None,
        weight: Tensor | None = None,
        bias: Tensor | None = None,
        training: bool = False,
        momentum: float = 0.1,
        eps: float = 1e-5,
    ) -> Tensor:
        """Replace ``F.batch_norm`` with a version that uses the single process's batch statistics as constants."""
        if training:
            self.switched_off.add("BatchNorm's per-worker statistics")
            values = input.detach().to(input.dtype if weight is None else weight.dtype)
            statistics = torch.var_mean(values, [0, *range(2, input.dim())], correction=0)
            recorded = self._exchange(list(statistics))
            fits = recorded is not None and getattr(recorded[0], "shape", None) == statistics[0].shape
            running_var, running_mean = (each.to(input.device) for each in (recorded if fits else statistics))
        return self._batch_norm(input, running_mean, running_var, weight, bias, False, momentum, eps)


def is_called_by_script() -> bool:
    """Return True if the intercepted operation was called by the script itself, and not by a library."""
    files = (frame.f_code.co_filename for frame, _ in traceback.walk_stack(sys._getframe()))
    return is_script_file(next(each for each in files if not each.endswith((__file__, "_compile.py", "eval_frame.py"))))
