"""A task's ``after_update`` hook and its declared state, on one worker."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from weft.comm.link import all_gather_object
from weft.config import COMMON_PART
from weft.engine.attributes.first_uses import reading
from weft.engine.attributes.lost_state import LostStateCheck
from weft.engine.attributes.state_warnings import overridden_state_warning
from weft.engine.context import Resume
from weft.engine.inspection.fingerprints import fingerprint
from weft.engine.inspection.rng_state import optimizer_step_rng
from weft.engine.model.function_mode import FunctionMode
from weft.engine.model.saved_tensors import place_like
from weft.engine.model.self_assignments import GET_DATA, SET_DATA, is_self_assignment
from weft.engine.pattern import Pattern
from weft.engine.step.exchange import WorkerModel
from weft.engine.step.global_batch.gather import gathering
from weft.errors import CheckpointError, Incompatible
from weft.resilience.checkpoint import Slice, materialize
from weft.resilience.checkpoint.state import encode
from weft.task import Task
from weft.task_support.members import find_hook
from weft.utils.manual_pages import with_page

#: The checkpoint key of a worker's declared state. Rank 0's is in the common part, and any other in ``state_part``.
TASK_STATE = "task_state"
#: In the common part: for each rank, the first rank that has the same state.
OWNERS = "task_state_owners"
PART_PREFIX = "task-"


def state_part(rank: int) -> str:
    return f"{PART_PREFIX}{rank}" if rank else COMMON_PART


def owners_of(digests: Sequence[str]) -> list[int]:
    first: dict[str, int] = {}
    return [first.setdefault(digest, rank) for rank, digest in enumerate(digests)]


class TaskHooks:
    """Calls the hooks that the preflight has found. Create it before a checkpoint is loaded.

    Attributes:
        has_state: Whether checkpoints hold the task's ``state_dict``.
        declared: The attributes of the task that its ``state_dict`` read in the latest call of ``state``.
        lost_state: Finds the state that is neither declared nor saved automatically.
        saves_per_worker: Whether ranks other than 0 save task state. Gossip turns it off while peers have joined.
    """

    def __init__(self, worker: WorkerModel) -> None:
        ctx = worker.ctx
        self.worker = worker
        self.ctx = ctx
        self.hooks: dict[str, Any] = {name: find_hook(ctx.task, name) for name in ctx.facts.task.hooks}
        self.has_state = "state_dict" in self.hooks
        self.declared: set[str] = set()
        self.saves_per_worker = self.has_state
        self.lost_state = LostStateCheck(ctx, worker.model)

    def after_update(self) -> None:
        """Call the hook with random numbers that are the same on all workers."""
        if "after_update" not in self.hooks:
            return
        worker = self.worker
        may_write = self.ctx.pattern.capabilities.is_synchronous
        before = {} if may_write else versions_of(worker.model)
        with (
            torch.no_grad(),
            optimizer_step_rng(worker.seed, worker.step, "hook"),
            gathering(reject_gather),
            self.lost_state.watching_hook(),
            worker.showing_update(),
            self.accessing_model(),
        ):
            self.hooks["after_update"](worker.model)
        if may_write:
            worker.buffers.accept_writes()
        else:
            check_unwritten(self.ctx.task, self.ctx.pattern, before, versions_of(worker.model))

    def accessing_model(self) -> AbstractContextManager[Any]:
        return nullcontext() if self.ctx.pattern.capabilities.is_synchronous else VersionedData()

    # Checkpoints

    def state(self) -> dict[str, Any]:
        """Return this worker's entry for ``TASK_STATE``, without a state that cannot be saved."""
        if not self.has_state:
            return {}
        with reading(self.ctx.task, list(vars(self.ctx.task))) as self.declared:
            state = self.declared_state()
        state, sharded_like = self.sliced(state)
        entry = {"state": state, "sharded_like": sharded_like, "initial": self.ctx.facts.task.initial_state}
        try:
            encode(f"{type(self.ctx.task).__name__}.state_dict()", entry["state"])
        except CheckpointError as error:
            text = f"A resumed run resets the task's state: {error.message}"
            self.ctx.emit("warning", text=with_page(text, "resume"), once=True)
            return {}
        return entry

    def parts(self, common: dict[str, Any]) -> dict[str, Any]:
        """Return the part for this rank's state if no lower rank has the same, and note the owners in ``common``.

        All ranks must call this together.
        """
        if not self.saves_per_worker:
            return {}
        link = self.worker.link
        common[OWNERS] = owners_of(all_gather_object(link, digest_of(common[TASK_STATE])))
        if link.rank > 0 and common[OWNERS][link.rank] == link.rank:
            return {state_part(link.rank): {TASK_STATE: common[TASK_STATE]}}
        return {}

    def load(self, resume: Resume) -> None:
        entry = resume.parts[COMMON_PART].get(TASK_STATE) or {}
        if entry.get("replaces_others"):
            text = "The workers saved different task states, but now all continue with the state of worker 0."
            self.ctx.emit("warning", text=with_page(text, "resume"), once=True)
        if not (self.has_state and "state" in entry):
            return

        # A changed task may start with another state. That applies unless training has changed the state too.
        if resume.is_task_changed and entry["initial"] != self.ctx.facts.task.initial_state:
            if digest_of(materialize(entry["state"])) == entry["initial"]:
                return
            self.ctx.emit(
                "warning", text=with_page(overridden_state_warning(["self.state_dict()"]), "resume"), once=True
            )
        live = self.hooks["state_dict"]()
        state = place_like(self.sharded(entry["state"], entry.get("sharded_like", {}), live), live, self.ctx.device)
        with torch.no_grad(), self.accessing_model():
            self.hooks["load_state_dict"](state)

    def declared_state(self) -> Any:
        return self.hooks["state_dict"]()

    def sliced(self, state: Any, owner: str = "") -> tuple[Any, dict[str, str]]:
        """Return ``state`` for a checkpoint, and for each sharded tensor the parameter that has the same layout.

        Args:
            owner: Names the state, unless it is the task's ``state_dict``.
        """
        return state, {}

    def sharded(self, state: Any, sharded_like: Mapping[str, str], live: Any = None) -> Any:
        """Return a copy of a state that ``sliced`` has returned. Its tensors get the layouts of those in ``live``."""
        return materialize(tree_map_only(Tensor, lambda tensor: tensor.detach().clone(), state))


class VersionedData(FunctionMode):
    """A mode in which writes through ``tensor.data`` increment the tensor's version, so that they are noticed."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func == GET_DATA:
            return args[0].detach()
        if is_self_assignment(func, args):
            return None if func == SET_DATA else args[0]
        if func == SET_DATA:
            torch.autograd.graph.increment_version(args[0])
        return func(*args, **(kwargs or {}))


def reject_gather(tensor: Tensor) -> Tensor:
    raise Incompatible("after_update calls weft.gather, which needs a batch. Gather in loss, and keep the result.")


def digest_of(state: Any) -> str:
    return fingerprint(state, default=lambda other: other.key if isinstance(other, Slice) else type(other).__name__)


def versions_of(model: nn.Module, contents: Callable[[Tensor], int] = lambda tensor: 0) -> dict[str, Any]:
    tensors = (*model.named_parameters(), *model.named_buffers())
    return {name: (id(tensor), tensor._version, contents(tensor)) for name, tensor in tensors}


def check_unwritten(task: Task, pattern: Pattern, before: Mapping[str, Any], after: Mapping[str, Any]) -> None:
    for name, version in before.items():
        if after.get(name) != version:
            raise Incompatible(
                f"{type(task).__name__}.after_update writes to {name!r} of the model, but pattern {pattern.name!r} has "
                "already exchanged the model by then. Keep the value in the task's state_dict, or use --pattern "
                "allreduce or a model-parallel pattern."
            )
