"""Adapts a script's model to the interface that the patterns use, and scales each worker's gradients."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, cast

import msgspec
import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.nn.modules.batchnorm import _NormBase
from torch.optim import Optimizer

from weft.comm.link import Link
from weft.config import Config
from weft.engine.context import Context, StepReport
from weft.engine.facts import BufferFact, DataFacts, Facts, ModelFacts, OptimizerFacts, ParamFact
from weft.engine.gradients.collected_gradients import collect_gradients
from weft.engine.machines import Machines
from weft.engine.model.running_buffers import saved_buffers
from weft.engine.update import Update
from weft.errors import Incompatible
from weft.patterns import registry
from weft.patterns.gossip.peer import PeerModel
from weft.utils.dtype_names import dtype_name


def facts_of(model: nn.Module, config: Config, hosts: list[list[int]], checks: bool = True) -> Facts:
    """Describe the parameters, buffers and device of ``model`` without running it.

    Args:
        hosts: The ranks on each host.
        checks: Whether to raise Incompatible or ConfigError if the pattern cannot train the model.
    """
    if checks:
        _check_model(model)
    tables = (each for each in model.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag))
    sparse = {id(table.weight) for table in tables if table.sparse}
    statistics = {id(b) for each in model.modules() if isinstance(each, _NormBase) for b in each.buffers()}
    # gossip peers cannot add buffers to the exchange later
    settled = saved_buffers(model) if config.pattern == "gossip" else ()
    described = ModelFacts(
        params=[
            ParamFact(
                n, tuple(p.shape), dtype_name(p.dtype), p.numel() * p.element_size(), p.requires_grad, id(p) in sparse
            )
            for n, p in model.named_parameters()
        ],
        buffers=[
            BufferFact(n, dtype_name(b.dtype), b.nbytes, id(b) in statistics or n in settled)
            for n, b in model.named_buffers()
        ],
    )
    device = next((p.device.type for p in model.parameters()), "cpu")
    facts = Facts(
        model=described,
        machines=Machines(device=device, hosts=hosts, between_hosts=len(hosts) > 1),
        data=DataFacts(train_examples=0),  # the script loads its own, and None would stand for a stream
        optimizer=OptimizerFacts(name="optimizer", why_no_momentum="it is the script's own"),
    )
    pattern = registry.pattern_of(config)
    if checks and not pattern.capabilities.splits_model:
        pattern.check(facts, msgspec.structs.replace(config, steps=1, batch=config.workers))
    return facts


def _check_model(model: nn.Module) -> None:
    """Raise Incompatible if ``model`` is uninitialized or already wrapped for data parallelism."""
    if lazy := [name for name, p in model.named_parameters() if nn.parameter.is_lazy(p) or p.is_meta]:
        raise Incompatible(
            f"Parameter {lazy[0]!r} is not initialized. Run a batch through the model before run.prepare."
        )
    if any(isinstance(each, nn.parallel.DistributedDataParallel | nn.DataParallel) for each in model.modules()):
        raise Incompatible(
            "The model is wrapped in (Distributed)DataParallel, which Weft replaces. Remove the wrapper."
        )


class ScriptModel(PeerModel):
    """Wraps a script's model, so that the patterns can exchange its gradients and parameters as they do for a task.

    All workers report the same weight, because their gradients are already scaled by their local batch sizes. The
    parameters and buffers named in ``ignored`` are not exchanged.
    """

    has_local_means = True

    def __init__(
        self,
        model: nn.Module,
        config: Config,
        facts: Facts,
        link: Link,
        emit: Callable[..., None],
        ignored: Collection[str] = (),
    ) -> None:
        ctx = Context(
            task=cast(Any, None),  # exchanges never use the task
            pattern=registry.pattern_of(config),
            config=config,
            facts=facts,
            rank=link.rank,
            world=link.world,
            total_steps=0,
            device=next(model.parameters()).device,
            link=link,
            stop_requested=lambda: False,
            emit=emit,
        )
        super().__init__(ctx)
        self.set_model(model, "the script")
        self.params = {name: p for name, p in self.params.items() if name not in ignored}
        self.buffers.static = [each for each in self.buffers.static if each.name not in ignored]
        # Use .data, so that averaging does not bump the version of buffers that autograd saved for another backward.
        self.running = {name: buffer.data for name, buffer in self.running.items()}
        self.buffers.begin()
        self.total_examples = self.local_weight = 1.0
        # a placeholder, because the script's optimizers are saved separately
        self.optimizer = torch.optim.SGD([{"params": []}])
        self.optimizer_state = dict
        self._frozen = {name: p for name, p in model.named_parameters() if not p.requires_grad}

    def follow_buffers(self) -> None:
        self.late_buffers = [*self.late_buffers, *self.buffers.after_step()]

    def gradients(self) -> Update:
        self.follow_buffers()
        return collect_gradients(self.params, self.sparse, self.no_gradients())

    def no_gradients(self) -> Update:
        self.report = StepReport(losses=[0.0], weights=[1.0], examples=self.link.world)
        return Update({}, 1.0, self.step, self.link.rank)

    def thawed(self) -> str:
        """Return the name of a parameter that was unfrozen after this object was created, or ""."""
        return next((name for name, p in self._frozen.items() if p.requires_grad), "")

    def check_none_thawed(self) -> None:
        if name := self.thawed():
            raise Incompatible(
                f"Parameter {name!r} was unfrozen after run.prepare, but Weft synchronizes only the parameters that "
                "were trainable at that call. Freeze it after calling run.prepare instead of before."
            )


class GradientWeight:
    """Hooks that multiply the gradients of each backward pass by a factor before they are added to ``grad``.

    No hooks are installed while the factor is 1.

    Args:
        headroom: Returns the number by which to divide the factor for a float16 gradient.
    """

    def __init__(self, headroom: Callable[[], float] = lambda: 1.0) -> None:
        self._headroom = headroom
        self.factor = 1.0
        self._hooks: list[tuple[Any, Any]] = []  # autograd nodes are kept alive only by references

    def set(self, factor: float, params: Iterable[nn.Parameter]) -> None:
        self.factor = factor
        while self._hooks:
            self._hooks.pop()[1].remove()
        if factor != 1.0:
            nodes = [get_gradient_edge(p).node for p in params if p.requires_grad]
            self._hooks = [(node, node.register_prehook(self._weighed)) for node in nodes]

    def _weighed(self, gradients: tuple[Tensor | None, ...]) -> tuple[Tensor | None, ...]:
        return tuple(None if each is None else self._scaled(each) for each in gradients)

    def _scaled(self, gradient: Tensor) -> Tensor:
        if not self.factor:  # a loss over no examples can have NaN gradients
            return torch.zeros_like(gradient)
        if gradient.dtype == torch.float16:
            return gradient * (self.factor / self._headroom())
        return gradient * self.factor


def parameters_of(optimizer: Optimizer) -> list[nn.Parameter]:
    return [p for group in optimizer.param_groups for p in group["params"]]
