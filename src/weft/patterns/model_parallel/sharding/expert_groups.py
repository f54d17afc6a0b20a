"""The option ``experts``: each worker keeps whole experts, which FSDP ignores, and the tokens are sent to them.

The all-to-alls are ordered together with FSDP's collectives. A worker can serve a call that needs no gradients without
making it, so ``generate`` may stop at another length on each one. All workers must make a call that needs gradients,
because their backward passes will meet there too.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NamedTuple, NoReturn

from torch import Tensor, nn
from torch.distributed.tensor import Shard, distribute_tensor

from weft.comm.nccl_groups import make_mesh
from weft.engine.optimizers.parameter_replacement import replace_parameters
from weft.errors import Incompatible
from weft.patterns.model_parallel.axis import AxisSetup
from weft.patterns.model_parallel.experts.dispatch import Dispatcher
from weft.patterns.model_parallel.experts.local_experts import Forward, Routing, replace_forward
from weft.patterns.model_parallel.layout import EXPERTS
from weft.patterns.model_parallel.planning.facts import expert_modules
from weft.patterns.model_parallel.sharding.agreement import Request
from weft.patterns.model_parallel.sharding.fsdp_root import FSDPRoot
from weft.patterns.model_parallel.sharding.outside_uses import OutsideUses
from weft.utils.manual_pages import with_page


class ExpertShard(NamedTuple):
    """A parameter of the experts, in the form that ``OutsideUses`` takes."""

    sharded_param: Tensor
    name: str


class ExpertGroups:
    """Divides the experts of a sharded model. Without the option ``experts``, it does nothing."""

    def __init__(self, setup: AxisSetup) -> None:
        position = setup.position
        self.model = setup.model
        self.param_names = sorted(position.expert_params)
        names = expert_modules(setup.split.facts) if self.param_names else []
        self.modules = [self.model.get_submodule(name) for name in names]
        self._undivided = set(self.modules)
        if self.modules:
            self.link = position.link_on(EXPERTS)
            sizes = {axis: size for axis, size in position.layout.expert_sizes.items() if size > 1}
            self.mesh = make_mesh(position.link, position.device, sizes)[EXPERTS]

    def divide(self, initialize: Callable[[nn.Module], None], part: nn.Module) -> None:
        """Initialize ``part``. Of each module of experts in it, keep only this worker's ones."""
        for module in filter(self._undivided.__contains__, part.modules()):
            self._undivided.remove(module)
            initialize(module)
            replace_parameters(module, {id(p): self._shard_of(p) for p in module.parameters()})
        initialize(part)

    def _shard_of(self, p: nn.Parameter) -> nn.Parameter:
        shards = distribute_tensor(p.detach().contiguous(), self.mesh, [Shard(0)], src_data_rank=None)
        return nn.Parameter(shards, p.requires_grad)

    def connect(self, root: FSDPRoot) -> None:
        """Make the modules dispatch their tokens, in agreement with the collectives of ``root``."""
        for layer, module in enumerate(self.modules):
            before_backward = partial(prepare_backward, root, layer, module)
            dispatcher = Dispatcher(layer, module, module.forward, self.link, before_backward)
            request = root.add_service(dispatcher.serve)
            replace_forward(module, partial(dispatch_in_order, root, request, dispatcher))
        shards = [ExpertShard(self.model.get_parameter(name), name) for name in self.param_names]
        self._outside_uses = OutsideUses(shards, reject_outside_use)

    def guarding(self) -> AbstractContextManager[Any]:
        """Return the context for the task's ``loss`` and ``evaluate``, in which no worker can read all experts."""
        return self._outside_uses.watching()


def dispatch_in_order(
    root: FSDPRoot, request: Request, dispatcher: Dispatcher, module: nn.Module, forward: Forward, routing: Routing
) -> Tensor:
    if any(dispatcher.needs_gradients(routing)):
        root.barrier()
    else:
        root.request(request)
    output = dispatcher.dispatch(routing)
    root.note(request, output)
    return output


def prepare_backward(root: FSDPRoot, layer: int, module: nn.Module) -> None:
    root.meet_at(layer)
    log = root.sharder.log
    if log.counting:
        log.used.update(map(id, module.parameters()))


def reject_outside_use(shard: ExpertShard) -> NoReturn:
    text = (
        f"The task uses parameter {shard.name!r} outside the forward pass of its module, but with the option experts "
        "each worker holds only some of its rows. Read or change it in after_update(model), or remove the option."
    )
    raise Incompatible(with_page(text, "experts"))
