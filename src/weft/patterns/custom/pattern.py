"""``CustomPattern``, with the plan and the recovery that all its subclasses share."""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from weft.config import Config
from weft.cost import BytesFor
from weft.engine.aspects import INNER, PERSONAL_STATE, Capabilities, CostModel, ExtraState, Recovery
from weft.engine.facts import Facts
from weft.engine.pattern import Pattern, Role, Tier
from weft.errors import ConfigError, Incompatible
from weft.patterns.custom.worker import Worker
from weft.plan import LinkPlan

if TYPE_CHECKING:
    from torch import Tensor

HOOKS = ("setup", "before_optimizer_step", "after_optimizer_step", "evaluated_parameters")


def _check_hook_name(pattern: str, method: str) -> None:
    """Reject a method that looks like a hook, because Weft would train without ever calling it."""
    if method in HOOKS or method.startswith("_"):
        return
    if method.startswith(("before_", "after_")) or difflib.get_close_matches(method, HOOKS, cutoff=0.9):
        raise ConfigError(
            f"{pattern}.{method} is not a hook, so Weft would never call it. The hooks are {', '.join(HOOKS)}. If it "
            f"is a helper, name it _{method}."
        )


@dataclass(frozen=True)
class CustomPattern(Pattern):
    """The base class for your own data-parallel algorithm.

    Every worker trains its own copy of the model on its local batch, with its own optimizer. The hooks decide what the
    workers exchange, and run with gradients disabled. Weft loads the data, evaluates, saves and recovers.

    Write a subclass as a frozen dataclass, whose fields are its options. See docs/add_a_pattern.md.

    Example:
        >>> @dataclass(frozen=True)
        ... class SignSGD(weft.CustomPattern):
        ...     def before_optimizer_step(self, worker):
        ...         votes = [p.grad.sign_() for p in worker.params.values()]
        ...         worker.all_reduce(votes)
        ...         for vote in votes:
        ...             vote.sign_()
    """

    name: ClassVar[str] = "custom"
    worker: ClassVar[str] = "weft.patterns.custom.exchange"
    tier: ClassVar[Tier] = "custom"
    summary: ClassVar[str] = ""
    answers: ClassVar[dict[str, str]] = {"where do parameters live": "on every worker"}
    capabilities: ClassVar[Capabilities] = Capabilities(
        step_may_write=("model",),
        step_may_read=("calls", "loss"),
    )

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        cls.name = cls.__name__
        cls.summary = (cls.__doc__ or "").strip().partition("\n")[0]
        for name, member in vars(cls).items():
            if callable(member):
                _check_hook_name(cls.name, name)

    @property
    def identity(self) -> str:
        """The names of the pattern's file and class. Only a pattern with the same identity can load its state."""
        file = inspect.getfile(type(self))
        return f"{Path(file).name}:{self.name}"

    @property
    def period(self) -> int:
        """The number of steps between two exchanges. The workers agree to stop or to take a snapshot that often."""
        return 1

    def setup(self, worker: Worker) -> None:
        """Initialize ``worker.state``. All workers have the same model at this point.

        A resumed run calls this too, and then replaces the state with that of its checkpoint.
        """

    def before_optimizer_step(self, worker: Worker) -> None:
        """Change or exchange the gradients.

        Each parameter's ``grad`` is the mean over this worker's local batch, or zeros if the batch did not use it. The
        optimizer skips an unused parameter whose gradient is still zero afterward.
        """

    def after_optimizer_step(self, worker: Worker) -> None:
        """Change or exchange the parameters."""

    def evaluated_parameters(self, worker: Worker) -> Mapping[str, Tensor]:
        """Return the parameters to evaluate and export, by name. Weft averages them over the workers.

        This must not change the worker, because training continues from its own parameters.
        """
        return worker.params

    def roles(self, workers: int) -> tuple[Role, ...]:
        return (self.worker_role(workers, "holds the full model, trains on its local batch"),)

    def check(self, facts: Facts, config: Config) -> None:
        if not isinstance(self.period, int) or self.period < 1:
            raise ConfigError(f"{self.name}.period is {self.period!r}. Make it an integer of 1 or more.")
        for param in facts.model.params:
            if param.sparse:
                raise Incompatible(
                    f"The gradient of {param.name!r} is sparse, but a custom pattern gets dense gradients. Create its "
                    "layer with sparse=False."
                )

    @property
    def costs(self) -> CustomCosts:
        return CustomCosts(self)

    @property
    def recovery(self) -> CustomRecovery:
        return CustomRecovery(self)


@dataclass(frozen=True)
class EarlierCustomPattern(CustomPattern):
    """Stands in for the pattern that saved a checkpoint, whose file may have changed or be gone."""

    saved_identity: str

    @property
    def identity(self) -> str:
        return self.saved_identity


class CustomCosts(CostModel[CustomPattern]):
    def traffic(self, facts: Facts, config: Config, bytes_for: BytesFor, transport: str) -> list[LinkPlan]:
        if config.workers == 1:
            return []
        link = LinkPlan(
            members=f"all {config.workers} workers",
            transport=transport,
            bytes_per_step=bytes_for(facts.model.trainable_bytes, config.workers) // self.pattern.period,
            what="assumed: one all-reduce of the model's size per period",
        )
        return [link]

    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        return {
            "parameters": facts.model.param_bytes,
            "gradients": facts.model.trainable_bytes,
            "optimizer": facts.optimizer.state_bytes,
            "activations": facts.profile.peak_activation_bytes,
            "local model": facts.model.trainable_bytes,  # during an evaluation or a save
        }

    def exchanges_per_step(self, facts: Facts, config: Config) -> float:
        return 1 / self.pattern.period


class CustomRecovery(Recovery[CustomPattern]):
    takes_snapshots = True

    def sync_period(self, facts: Facts, config: Config) -> int:
        return self.pattern.period

    @property
    def local_tensors(self) -> int:
        return 2  # the local model, and an estimate for ``Worker.state``

    def writer_for(self, rank: int) -> int:
        return rank

    def extra_state(self, workers: int) -> list[ExtraState]:
        identity = self.pattern.identity
        lost = f"the state of {identity} is dropped, and all workers start from the evaluated model"
        states = [ExtraState(PERSONAL_STATE, f"{identity} on {workers}", lost)]
        if workers > 1:
            merged = "all workers start from the mean of the saved optimizer states"
            states.append(ExtraState(INNER, f"{workers} of 1", merged))
        return states
