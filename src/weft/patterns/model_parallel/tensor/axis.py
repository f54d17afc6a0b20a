"""The ``tensor`` axis: workers hold slices of a layer's weights, and compute that layer together."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from msgspec.structs import replace
from torch import nn
from torch.distributed.tensor import DTensor

from weft.patterns.model_parallel.axis import Axis, AxisSetup, nested
from weft.patterns.model_parallel.dtensors import full_tensor
from weft.patterns.model_parallel.layout import TENSOR
from weft.patterns.model_parallel.planning.facts import TensorFacts
from weft.patterns.model_parallel.tensor.compiled_blocks import accepting_unused_outputs
from weft.patterns.model_parallel.tensor.parallelize import (
    parallelize_model,
    replicate_parameters,
    tensor_parallel_context,
)
from weft.patterns.model_parallel.tensor.write_guard import WriteGuard
from weft.user_code.patching import Patches


class TensorAxis(Axis):
    def __init__(self, setup: AxisSetup) -> None:
        super().__init__(setup)
        self.facts = TensorFacts.of(self.ctx.facts)
        self.mesh = setup.mesh[TENSOR]
        self.first_names = setup.first_names
        self._completed: set[nn.Module] = set()
        setup.cleanup.enter_context(accepting_unused_outputs(self.mesh))
        self._guard = WriteGuard(self.model, setup.cleanup.enter_context(Patches()))

    def apply(self, inner: Callable[[nn.Module], None], part: nn.Module) -> None:
        """Split the planned layers. Parameters that are used with sharded activations become replicated DTensors."""
        facts = self.facts
        modules = set(part.modules()) - self._completed
        self._completed |= modules
        names = {name for name, module in self.model.named_modules() if module in modules}
        plan = replace(
            facts,
            styles={name: style for name, style in facts.styles.items() if name in names},
            entered=[name for name in facts.entered if name in names],
            sequence_gather_blocks=[name for name in facts.sequence_gather_blocks if name in names],
            full_sequence_layers=[name for name in facts.full_sequence_layers if name in names],
        )
        parallelize_model(self.model, plan, self.mesh, inner)
        inner(part)
        replicate_parameters(self.model, part, facts.within, self.first_names, self.mesh)

    def computing(self) -> AbstractContextManager[Any]:
        return nested([tensor_parallel_context(self.facts), self._guard.guarding()])

    @contextmanager
    def training(self) -> Iterator[None]:
        """Reduce the partial sums that torch leaves for parameters between a column- and a row-parallel layer."""
        yield
        for p in self.worker.params.values():
            if not isinstance(p.grad, DTensor):
                continue
            if not isinstance(p, DTensor):  # the dry run did not use this parameter
                p.grad = full_tensor(p.grad)
            elif p.grad.placements != p.placements:
                p.grad = p.grad.redistribute(placements=p.placements)
