"""Construction of a task's optimizer, which may consist of several."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, cast

from torch.optim import Optimizer

from weft.engine.optimizers.optimizer_modes import has_modes
from weft.errors import TaskError
from weft.task import Parameters, Task


def build_optimizer(task: Task, params: Parameters) -> Optimizer:
    """Call ``task.optimizer``, combine the optimizers if it returns several, and enter training mode."""
    result: Any = task.optimizer(params)
    if isinstance(result, list | tuple) and result and all(isinstance(part, Optimizer) for part in result):
        result = CombinedOptimizer(result) if len(result) > 1 else result[0]
    if has_modes(result):
        # Schedule-free optimizers start in eval mode. For others, train() may work only after eval().
        with suppress(Exception):
            result.train()
    return cast(Optimizer, result)  # the preflight rejects anything else


def parts_of(optimizer: Optimizer) -> Sequence[Optimizer]:
    """Return the optimizers that the task has created."""
    return optimizer.parts if isinstance(optimizer, CombinedOptimizer) else [optimizer]


class CombinedOptimizer(Optimizer):
    """An optimizer that owns the parameter groups and the state of several others, and steps them in order."""

    def __init__(self, parts: Sequence[Optimizer]) -> None:
        try:
            super().__init__([group for part in parts for group in part.param_groups], {})
        except ValueError as error:
            raise TaskError(
                f"The task's optimizers cannot be combined: {error}. Give each parameter to only one of them."
            ) from error
        for part in parts:
            self.state.update(part.state)
        # Schedulers read these, for example to choose between momentum and betas.
        self.defaults = {k: v for k, v in parts[0].defaults.items() if all(k in part.defaults for part in parts)}
        self.parts = parts
        self._share()

    def _share(self) -> None:
        groups = iter(self.param_groups)
        for part in self.parts:
            part.param_groups = [next(groups) for _ in part.param_groups]
            part.state = self.state

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        if hasattr(self, "parts"):
            raise TaskError(
                "The task adds a parameter group, which belongs to none of its several optimizers. Create all groups "
                "in optimizer(), with lr=0 for those that start later."
            )
        super().add_param_group(param_group)

    def step(self) -> None:  # type: ignore[override]
        for part in self.parts:
            part.step()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self._share()  # loading has replaced the groups and the state
