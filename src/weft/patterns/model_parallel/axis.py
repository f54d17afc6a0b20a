"""The interface through which one axis of the mesh takes part in a worker's training.

A worker has one ``Axis`` for each axis along which its model is split, ordered from the outermost to the innermost.
Hooks that receive ``inner`` wrap the axes further inside, and must call it. Contexts nest in the same order.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple, TypeVar

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from weft.engine.training.replica import Replica
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.planning.model_split import ModelSplit

T = TypeVar("T")


class AxisSetup(NamedTuple):
    """What a worker passes to each of its axes, before the model is split.

    An axis must not keep this, because ``originals`` keeps the initial weights in memory.
    """

    worker: Replica  # which has no model or optimizer yet
    split: ModelSplit
    position: MeshPosition
    mesh: DeviceMesh
    model: nn.Module
    first_names: Mapping[str, str]  # the canonical name of each parameter, which tied parameters share
    originals: Callable[[], Mapping[str, Callable[[], Tensor]]]  # see ``InitialWeights.originals``
    cleanup: ExitStack  # closed when training ends


class Axis:
    """One way to split a model. By default, each hook does nothing."""

    #: The groups on which this axis communicates in the background.
    background_groups: Collection[str] = ()

    def __init__(self, setup: AxisSetup) -> None:
        self.worker = setup.worker
        self.ctx = setup.worker.ctx
        self.position = setup.position
        self.model = setup.model

    def apply(self, inner: Callable[[nn.Module], None], part: nn.Module) -> None:
        """Split ``part`` in place. It is the model or a submodule, and may contain parts that were split earlier.

        ``inner`` initializes a module and applies the inner axes to it. Calling it for one submodule at a time, just
        before splitting that, avoids holding all values at once. The last call must cover ``part``.
        """
        inner(part)

    def after_check(self) -> None:
        """Free what only the checks of the split model need, because the optimizer may need that memory."""

    # Training

    def computing(self) -> AbstractContextManager[Any]:
        """Return the context that the split model needs whenever it runs, in training, checks and evaluation."""
        return nullcontext()

    def begin_step(self) -> None:
        """Prepare for a step, which may run the passes of a check before those of training."""

    def training(self) -> AbstractContextManager[Any]:
        """Return the context for all training passes of a step. Its exit completes the gradients within a replica."""
        return nullcontext()

    def before_forward(self) -> None:
        """Prepare for the forward pass of a micro-batch in training, or for one stage of it."""

    def loss(self, inner: Callable[[Any], Tensor], batch: Any) -> Tensor:
        """Compute the task's loss, in training or for a check."""
        return inner(batch)

    def before_batch_collective(self) -> None:
        """Prepare for a collective of ``weft.gather`` or ``SyncBatchNorm``, in a forward or backward pass."""

    def backward(self, is_last: bool, has_examples: bool) -> AbstractContextManager[Any]:
        """Return the context for the backward pass of a micro-batch, or for one stage of it.

        Args:
            is_last: Whether this is the worker's last backward pass in the step.
            has_examples: False for a filler batch.
        """
        return nullcontext()

    def before_partial_backward(self) -> None:
        """Prepare for the backward pass of a check, which reaches only some blocks, the same ones on all workers."""

    def after_trial(self) -> None:
        """Clean up after the forward pass of a check, which no backward pass follows."""

    @property
    def waited_s(self) -> float:
        """The total time for which the passes have waited for ``background_groups``."""
        return 0.0

    @property
    def gather_order(self) -> int:
        """A hash of the order in which this step has gathered parameters and reduced their gradients."""
        return 0

    @property
    def used_params(self) -> Collection[int] | None:
        """The IDs of the parameters that this step's examples have used, if this axis gives others a gradient too."""
        return None

    # Between steps

    def evaluating(self) -> AbstractContextManager[Any]:
        """Return the context for the task's ``evaluate``."""
        return nullcontext()

    def release(self) -> None:
        """Free any gathered copies of parameters, because their shards may be about to change."""

    def accessing_model(self) -> AbstractContextManager[Any]:
        """Return the context for the task's hooks, which are written for the full model."""
        return nullcontext()

    def state(self, inner: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return the common state of a checkpoint. All workers call this together."""
        return inner()


def chained(hooks: Sequence[Callable[..., T]], innermost: Callable[..., T]) -> Callable[..., T]:
    """Return ``innermost`` wrapped in ``hooks``, each of which receives the next as its first argument."""
    for hook in reversed(hooks):
        innermost = partial(hook, innermost)
    return innermost


@contextmanager
def nested(contexts: Iterable[AbstractContextManager[Any]]) -> Iterator[None]:
    with ExitStack() as stack:
        for context in contexts:
            stack.enter_context(context)
        yield
