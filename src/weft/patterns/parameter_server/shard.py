"""Storage and optimization of one shard of the parameters on a server."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import nullcontext
from copy import deepcopy
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from weft.comm.send_buffers import Bytes, SendBufferPool
from weft.config import COMMON_PART
from weft.engine.attributes.extra_state import tensors_of
from weft.engine.attributes.worker_attributes import ATTRIBUTES
from weft.engine.checks.restored_state import verify_optimizer, verify_weights
from weft.engine.context import Context, Resume
from weft.engine.facts import Facts
from weft.engine.gradients.collected_gradients import summed_rows
from weft.engine.inspection.rng_state import optimizer_step_rng
from weft.engine.model.quantized_layers import load_scales, quantized_layers, scales_of
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.elementwise_optimizers import has_hooks, is_per_element
from weft.engine.optimizers.hyperparameters import adopt_hyperparameters
from weft.engine.optimizers.metric_schedule import make_schedule
from weft.engine.optimizers.optimizer_state import NO_PARAMETER, load_optimizer_state_by_name, optimizer_state_by_name
from weft.engine.optimizers.parameter_replacement import replaced_parameters
from weft.engine.optimizers.state_dtypes import adopt_dtypes
from weft.engine.state.model_state import first_names, load_weights, retie_weights
from weft.engine.state.schedule_replay import replay_schedule
from weft.engine.step.exchange import needs_exact_weights, trainable
from weft.engine.task_setup import call_data, seed_model
from weft.errors import Incompatible
from weft.patterns.parameter_server.optimizer_attributes import OptimizerAttributes
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.parameter_server.pushed_gradient import PushedGradient
from weft.patterns.parameter_server.sharding import Piece
from weft.patterns.parameter_server.tables.building import build_model, replace_table
from weft.patterns.parameter_server.tables.sliced_tables import SlicedTables
from weft.patterns.parameter_server.tensor_layout import IndexedRows, ShardLayout, pieces_with_widths
from weft.resilience.checkpoint import check_same_model
from weft.resilience.checkpoint.same_model import fixed_shape
from weft.task import Parameters
from weft.task_support.progress import current_step, set_progress
from weft.utils.dtype_names import dtype_name

BLOCK = 1 << 18  # elements per block, so that aggregation stays in the CPU cache


def describe(model: nn.Module) -> list[tuple[str, list[int], str]]:
    """Return the name, shape and dtype of each parameter and buffer."""
    return [(n, list(fixed_shape(n, t)), dtype_name(t.dtype)) for n, t in tensors_of(model).items()]


def untrained(model: nn.Module, facts: Facts) -> list[Tensor]:
    """Return the tensors that training does not change: frozen parameters and constant buffers."""
    running = {b.name for b in facts.model.running}
    trained = {p.name for p in facts.model.params if p.trainable}
    # Use the facts and not requires_grad, because optimizer() may freeze more parameters on the servers only.
    frozen = [p for n, p in model.named_parameters() if n not in trained]
    return [t.detach() for t in (*frozen, *scales_of(model))] + [
        b for n, b in model.named_buffers() if n not in running
    ]


class FullModel:
    """The full model on a server, freshly initialized or loaded from a checkpoint.

    Each server copies its shards out of this model. The coordinator also uses it to reassemble the shards for a
    checkpoint. Its ``sliced`` tables have no values.
    """

    def __init__(self, ctx: Context) -> None:
        #: Whether each worker divides its gradients by its own weight, because it cannot know those of the others.
        self.receives_means = needs_exact_weights(ctx)
        assert ctx.elastic.endpoint is not None
        self.ctx = ctx
        self.task = ctx.task
        self.total_steps = ctx.total_steps
        self.endpoint = ctx.elastic.endpoint
        config = ctx.config
        self.seed = config.seed
        self.step_draws = ctx.facts.optimizer.is_random
        self.schedule_metric = ctx.facts.task.schedule_metric
        self.steps_per_epoch = config.steps_per_epoch(ctx.facts.data.train_examples or 1)
        total_epochs = ctx.pattern.workload.total_epochs(ctx.total_steps, ctx.facts.data.train_examples, config)
        set_progress(self.task, step=0, epoch=0, total_steps=ctx.total_steps, total_epochs=total_epochs)
        self.train, _ = call_data(self.task, config.seed)  # as on workers, because model() may depend on it
        seed_model(config.seed)
        self.model, init = build_model(ctx)
        for layer in quantized_layers(self.model).values():
            layer.to(ctx.device)  # bitsandbytes quantizes a weight when it is first moved
        self.sliced = SlicedTables(self.task, self.model, ctx.facts.model.build.sliced_tables, init)
        self.first_names = first_names(self.model)
        trained = {*trainable(self.model), *self.sliced.shapes}
        self.params = {name: p for name, p in self.model.named_parameters() if name in trained}
        for p in self.params.values():
            p.data = p.data.contiguous()  # pieces are ranges of the flattened parameter
        self.version = ctx.resume.step if ctx.resume else 0
        self.resume = ctx.resume
        self.verifier = ctx.verifier
        self._has_saved_weights = False
        if ctx.initial_weights is not None:
            weights = self.sliced.take_weights(ctx.initial_weights, self.model)
            load_weights(self.model, weights, ctx.device, config.init_matching)

    def _load_saved_weights(self) -> None:
        if self.resume is None or self._has_saved_weights:
            return
        saved = self.resume.parts[COMMON_PART]["model"]
        check_same_model(saved, self.model)
        saved = self.sliced.take_weights(saved, self.model)
        self.model.load_state_dict(load_scales(self.model, saved))
        verify_weights(self.verifier, self.model.state_dict(), saved, self.first_names)
        self._has_saved_weights = True

    def _completed_epochs(self) -> int:
        """Count epochs by the updates of the shard that is stepping, because servers do not see the data."""
        return current_step(self.task) // self.steps_per_epoch

    def finish_restore(self) -> None:
        """Free the checkpoint. Later shards get their state from other servers."""
        self._load_saved_weights()
        self.resume = None
        self.sliced.release()

    def optimizer(self, params: Mapping[str, nn.Parameter]) -> tuple[torch.optim.Optimizer, Any]:
        """Create the task's optimizer and scheduler for ``params``, and load their saved state when resuming."""
        set_progress(self.task, step=0, epoch=None)
        optimizer = build_optimizer(self.task, Parameters(params))
        schedule = make_schedule(self.task, optimizer, self.total_steps, self.schedule_metric, self._completed_epochs)
        names = {id(p): n for n, p in params.items()}
        if any(id(p) not in names for group in optimizer.param_groups for p in group["params"]):
            raise Incompatible(
                f"{type(self.task).__name__}.optimizer uses a parameter that it was not given. Each server optimizes "
                "its own copy of the parameters, so a reference that was saved in model() points to the wrong "
                "tensor. Take the parameter from `params` or from the model, or use servers=1."
            )
        self.groups = [[names[id(p)] for p in group["params"]] for group in optimizer.param_groups]
        self._load_saved_weights()  # only now, because the optimizer may copy the initial weights
        if self.resume is not None:
            saved = self.resume.parts[COMMON_PART]
            set_progress(self.task, step=self.version)
            adopt_dtypes(saved["optimizer"], saved["model"], optimizer, params)
            adopt_hyperparameters(self.ctx, self.resume, optimizer, schedule)
            replay_schedule(self.ctx, self.resume, optimizer, schedule)
            load_optimizer_state_by_name(optimizer, params, self.sliced.take_optimizer_state(saved["optimizer"]))
            verify_optimizer(self.verifier, optimizer_state_by_name(optimizer, params), saved["optimizer"])
            if schedule is not None and saved["schedule"] is not None:
                schedule.load_state_dict(saved["schedule"])
        return optimizer, schedule

    def release(self) -> None:
        """Free the full model and the training set, which are only needed to create shards and checkpoints."""
        del self.model, self.params, self.train


class ShardStore:
    """One server's replica of a shard, with the optimizer that updates it.

    Args:
        state: The state of another replica, which the caller will pass to ``load_state``.
    """

    receives_means = False  # see ``FullModel``

    def __init__(
        self,
        full_model: FullModel,
        layout: ShardLayout,
        pattern: ParameterServer,
        state: Mapping[str, Any] | None = None,
    ) -> None:
        self.layout = layout
        self.pattern = pattern
        self.receives_means = full_model.receives_means
        #: The parameter objects that the optimizer receives and may keep references to. Their data is later redirected
        #: to this shard's memory. A single server uses the model's own parameters, because hooks may inspect the model.
        self.optimizer_params = full_model.params
        if pattern.servers > 1 or full_model.sliced:
            self.optimizer_params = {n: nn.Parameter(p.detach()) for n, p in full_model.params.items()}
        # The task may have kept a reference to its model, and take the optimizer's parameters from there.
        with replaced_parameters(
            full_model.model, {id(full_model.params[n]): p for n, p in self.optimizer_params.items()}
        ):
            self.optimizer, self.schedule = full_model.optimizer(self.optimizer_params)
        if pattern.servers > 1 and has_hooks(self.optimizer):
            raise Incompatible(
                f"{type(self.optimizer).__name__} has hooks, which would only see one server's shard of the "
                "parameters. Use servers=1."
            )
        self.seed = full_model.seed
        self.step_draws = full_model.step_draws
        first = next(iter(layout.pieces), None)
        self.part = () if pattern.servers == 1 or first is None else (first.name, first.start)
        self.full_model = full_model
        self.task = full_model.task
        self.version = full_model.version
        self.squared_norm = 0.0  # the squared norm of the pending or last applied gradient
        self.buffers = SendBufferPool(full_model.endpoint, layout.nbytes)
        self.memory = self.buffers.take()
        self.values, self.running = layout.views(self.memory)
        self._take_pieces(full_model, state)
        shard = repr(self.part) if self.part else ""
        self.attributes = OptimizerAttributes(self.optimizer, self.schedule, self.stepped, shard)
        if full_model.resume is not None:
            self.attributes.load(full_model.resume.parts[COMMON_PART].get(ATTRIBUTES) or {}, full_model.verifier)
        self.versions: dict[int, Bytes] = {}  # versions that were read; the newest is ``memory`` itself
        self.ahead: tuple[int, Bytes] | None = None  # the base version and the values predicted from it
        self.set_gradient(layout.memory(), frozenset(), [])

    @torch.no_grad()
    def _take_pieces(self, full_model: FullModel, state: Mapping[str, Any] | None) -> None:
        """Copy this shard's parameter slices from the full model, and restrict the optimizer and its state to them."""
        shapes = {n: p.shape for n, p in full_model.params.items()}
        self.stepped: dict[str, nn.Parameter] = {}
        for piece, values in zip(self.layout.pieces, self.values, strict=True):
            full_param = full_model.params[piece.name]
            values.copy_(full_param.reshape(-1)[piece.start : piece.stop])
            is_whole = piece.size == full_param.numel()
            self.stepped[piece.name] = self.optimizer_params[piece.name]
            self.optimizer_params[piece.name].data = values.view(full_param.shape) if is_whole else values
        self.tables = [self._take_table(full_model, table.piece, state) for table in self.layout.tables]
        buffers = dict(full_model.model.named_buffers())
        for fact, running in zip(self.layout.running, self.running, strict=True):
            running.copy_(buffers[fact.name].reshape(-1))
        for name, p in self.optimizer_params.items():
            if name not in self.stepped:
                p.data = p.data.new_empty(0)  # it belongs to another shard
                self.optimizer.state.pop(p, None)
        for group, members in zip(self.optimizer.param_groups, full_model.groups, strict=True):
            group["params"] = [self.stepped[n] for n in members if n in self.stepped]
        for piece, width in pieces_with_widths(self.layout):
            p = self.stepped[piece.name]
            numel = shapes[piece.name].numel()
            if piece.name not in full_model.sliced and p.numel() < numel and p in self.optimizer.state:
                piece_state = slice_state(self.optimizer.state[p], piece.start * width, piece.stop * width)
                self.optimizer.state[p] = {
                    k: v.view(p.shape) if is_per_element(k, v) else v for k, v in piece_state.items()
                }

    def _take_table(self, full_model: FullModel, piece: Piece, state: Mapping[str, Any] | None) -> Tensor:
        """Give the optimizer this shard's rows of a table, and return them."""
        name = piece.name
        p = self.stepped[name] = self.optimizer_params[name]
        if name not in full_model.sliced:
            p.data = full_model.params[name][piece.start : piece.stop].clone()
        elif state is not None:  # there may be no room for a copy
            replace_table(name, p, state["values"][name])
        else:
            replace_table(name, p, full_model.sliced.rows(piece))
            full_model.sliced.fill_state(self.optimizer, p, piece)
        return p.data

    # -- versions

    def read(self) -> Bytes:
        """Return the buffer that holds the current parameters, for sending to a worker.

        The caller must register the send with ``self.buffers``, so that the optimizer does not overwrite the buffer
        while the worker is reading it.
        """
        self.versions[self.version] = self.memory
        return self.memory

    def read_ahead(self) -> Bytes:
        """Return the parameters as ``read`` does, but extrapolated ``pattern.ahead`` updates into the future.

        Extrapolation needs the last three versions. The current parameters are returned instead before step
        ``pattern.start``, and for the first two steps after a start, a resume or a state transfer.
        """
        before, earlier = (self.versions.get(self.version - k) for k in (1, 2))
        if before is None or earlier is None or self.version < self.pattern.start:
            return self.read()
        if self.ahead is None or self.ahead[0] != self.version:
            if self.ahead is not None:
                self.buffers.leave(self.ahead[1])
            self.ahead = (self.version, self.buffers.take())
            known = [self.layout.parameters(memory) for memory in (self.ahead[1], self.memory, before, earlier)]
            for target, *three in zip(*known, strict=True):
                for low in range(0, len(target), BLOCK):
                    part = slice(low, low + BLOCK)
                    now, last, third = (each[part] for each in three)
                    target[part] = predicted(now, last, third, self.pattern.ahead)
            for target, running in zip(self.layout.views(self.ahead[1])[1], self.running, strict=True):
                target.copy_(running)
        return self.ahead[1]

    def forget(self, needed: Iterable[int]) -> None:
        """Free old parameter versions.

        With delay compensation, the versions in ``needed`` are kept. With extrapolation, the previous two versions are
        kept.
        """
        keep = {self.version, *(needed if self.pattern.correction == "dc" else ())}
        if self.pattern.predicts:
            keep |= {self.version - 1, self.version - 2}
        for version in [v for v in self.versions if v not in keep]:
            self.buffers.leave(self.versions.pop(version))

    def _copy_on_write(self) -> None:
        """Move the parameters to a new buffer before an optimizer step if their old values are still needed.

        The old values are needed while a worker is reading them, and for delay compensation or extrapolation.
        """
        looks_back = self.pattern.predicts or self.pattern.correction == "dc"
        if self.pattern.predicts:
            self.versions[self.version] = self.memory
        if self.version not in self.versions:
            return
        if not looks_back and not self.buffers.is_read(self.memory):
            del self.versions[self.version]
            return
        fresh = self.buffers.take()
        np.copyto(fresh, self.memory)
        self.memory = fresh
        self.values, self.running = self.layout.views(fresh)
        for piece, values in zip(self.layout.pieces, self.values, strict=True):
            p = self.stepped[piece.name]
            p.data = values.view(p.shape)

    # -- updates

    def set_gradient(self, memory: Bytes, absent: frozenset[int], rows: Sequence[IndexedRows]) -> None:
        """Set the aggregated gradient for the next step. ``absent`` lists the pieces without a gradient."""
        self.gradient_memory = memory
        self.absent = absent
        self.rows = list(rows)
        self.grads, self.averaged_running = self.layout.views(memory)
        self.summed = self.grads  # the gradient of each piece that the next step uses

    @torch.no_grad()
    def aggregate(self, pushed: Sequence[PushedGradient], factor: float) -> None:
        """Aggregate the workers' gradients for the next step, applying any staleness correction.

        The gradients are summed in the given order, and the sum is multiplied by ``factor``. If they are the means of
        their local batches, each is multiplied by its fraction of the total weight instead.
        """
        if self.receives_means:
            factor = 1.0
        self._average_running(pushed)
        self.rows = [self._aggregate_rows(k, pushed, factor) for k in range(len(self.tables))]
        self.absent = frozenset.intersection(*(each.absent for each in pushed))
        self.summed = self._summed(pushed, factor)

    def _summed(self, pushed: Sequence[PushedGradient], factor: float) -> list[Tensor]:
        """Return the aggregated dense gradient of each parameter slice.

        If there is only one gradient and it needs no scaling or correction, it may be returned without a copy.
        """
        dc = self.pattern.correction == "dc"
        alone = not self.pattern.waits
        scales = self._scales(pushed)
        late = [dc and each.version < self.version for each in pushed]
        if len(pushed) == 1 and alone and not late[0] and scales[0] * factor == 1.0:
            return self.layout.views(pushed[0].memory)[0]
        targets = self.layout.parameters(self.gradient_memory)
        now = self.layout.parameters(self.memory)
        given = [self.layout.parameters(each.memory) for each in pushed]
        read = [
            self.layout.parameters(self.versions[each.version]) if is_late else now
            for each, is_late in zip(pushed, late, strict=True)
        ]
        for t, target in enumerate(targets):
            for low in range(0, len(target), BLOCK):
                part = slice(low, low + BLOCK)
                for k, scale in enumerate(scales):
                    g = given[k][t][part]
                    if late[k]:
                        g = compensate_delay(g, now[t][part] - read[k][t][part], self.pattern.dc_lambda)
                    if k == 0:
                        torch.mul(g, scale, out=target[part])
                    else:
                        target[part].add_(g, alpha=scale)
                if factor != 1.0:
                    target[part].mul_(factor)
        return self.grads

    def _aggregate_rows(self, k: int, pushed: Sequence[PushedGradient], factor: float) -> IndexedRows:
        """Aggregate the gradients of sparse table ``k``, summing duplicate rows."""
        indices = torch.cat([each.rows[k].indices for each in pushed])
        scaled = zip((each.rows[k].values for each in pushed), self._scales(pushed), strict=True)
        values = torch.cat([rows if scale == 1.0 else rows * scale for rows, scale in scaled])
        if factor != 1.0:
            values.mul_(factor)
        shape = (len(self.tables[k]), self.layout.tables[k].width)
        gradient = torch.sparse_coo_tensor(indices[None], values, shape, check_invariants=False)
        return IndexedRows(*summed_rows(gradient, in_order=True))

    def _scales(self, pushed: Sequence[PushedGradient]) -> list[float]:
        if not self.receives_means:
            return [self._scale(each) for each in pushed]
        total = sum(each.weight for each in pushed)
        return [self._scale(each) * each.weight / total for each in pushed]

    def _scale(self, pushed: PushedGradient) -> float:
        return 1.0 / (self.version - pushed.version + 1) if self.pattern.correction == "rate" else 1.0

    def _average_running(self, pushed: Sequence[PushedGradient]) -> None:
        if not self.layout.running:
            return
        given = [(self.layout.views(each.memory)[1], each.example_share or each.weight) for each in pushed]
        total = sum(weight for _, weight in given)
        for k, joined in enumerate(self.averaged_running):
            if joined.is_floating_point():
                joined.zero_()
                for buffers, weight in given:
                    joined.add_(buffers[k], alpha=weight / total)
            else:
                joined.copy_(torch.stack([buffers[k] for buffers, weight in given if weight or not total]).amax(0))

    def compute_norm(self) -> None:
        """Store the squared norm of the aggregated gradient in ``squared_norm``."""
        values = [grad for k, grad in enumerate(self.grads) if k not in self.absent]
        values += [rows.values for rows in self.rows]
        self.squared_norm = math.fsum(float(torch.linalg.vector_norm(n, dtype=torch.float64)) ** 2 for n in values)

    @torch.no_grad()
    def step(self, scale: float = 1.0) -> None:
        """Run one optimizer step with the aggregated gradient, multiplied by ``scale``."""
        if scale != 1.0:
            for target in self.layout.parameters(self.gradient_memory):
                target.mul_(scale)
        self._copy_on_write()
        for k, (piece, grad) in enumerate(zip(self.layout.pieces, self.summed, strict=True)):
            p = self.stepped[piece.name]
            p.grad = None if k in self.absent else grad.view(p.shape)
        for (piece, _, _), rows in zip(self.layout.tables, self.rows, strict=True):
            p = self.stepped[piece.name]
            values = (rows.values if scale == 1.0 else rows.values * scale).view(-1, *p.shape[1:])
            p.grad = torch.sparse_coo_tensor(
                rows.indices[None], values, p.shape, is_coalesced=True, check_invariants=False
            )
        set_progress(self.task, step=self.version)
        with optimizer_step_rng(self.seed, self.version, *self.part) if self.step_draws else nullcontext():
            self.optimizer.step()
        self._restore_storage()
        for p in self.stepped.values():
            p.grad = None  # it may point to a worker's shared memory
        self.summed = self.grads
        if self.schedule is not None:
            set_progress(self.task, step=self.version + 1)
            self.schedule.step()
        for running, joined in zip(self.running, self.averaged_running, strict=True):
            running.copy_(joined)
        self.version += 1

    def _restore_storage(self) -> None:
        """Copy parameters back into the shard's memory if the optimizer or a hook has reassigned ``p.data``."""
        held = [*zip(self.layout.pieces, self.values, strict=True)]
        held += [(table.piece, rows) for table, rows in zip(self.layout.tables, self.tables, strict=True)]
        for piece, values in held:
            p = self.stepped[piece.name]
            if p.data_ptr() != values.data_ptr():
                values.copy_(p.detach().view(values.shape))
                p.data = values.view(p.shape)

    # -- state

    def state(self) -> dict[str, Any]:
        """Return the shard's values, running buffers and optimizer state by name, and the scheduler's state."""
        return {
            "values": {
                p.name: v
                for (p, _), v in zip(pieces_with_widths(self.layout), [*self.values, *self.tables], strict=True)
            },
            "running": {fact.name: v for fact, v in zip(self.layout.running, self.running, strict=True)},
            "optimizer": optimizer_state_by_name(self.optimizer, self.stepped),
            "schedule": self.schedule.state_dict() if self.schedule is not None else None,
            ATTRIBUTES: self.attributes.state(),
        }

    @torch.no_grad()
    def load_state(self, state: Mapping[str, Any], version: int) -> None:
        """Load the ``state`` of another replica of this shard at ``version``."""
        for (piece, _), values in zip(pieces_with_widths(self.layout), [*self.values, *self.tables], strict=True):
            values.copy_(state["values"][piece.name].view(values.shape))
        for fact, running in zip(self.layout.running, self.running, strict=True):
            running.copy_(state["running"][fact.name])
        if self.schedule is not None:
            set_progress(self.task, step=version)
            transfer = Resume(version, world=0, parts={COMMON_PART: state}, meta={})
            replay_schedule(self.full_model.ctx, transfer, self.optimizer, self.schedule)
            self.schedule.load_state_dict(state["schedule"])
        self.attributes.load(state[ATTRIBUTES], self.full_model.verifier)
        load_optimizer_state_by_name(self.optimizer, self.stepped, state["optimizer"])
        self.version = version
        self.versions.clear()
        self.ahead = None


def merge_shard_states(
    full_model: FullModel, parts: Sequence[Mapping[str, Any]], layouts: Sequence[ShardLayout]
) -> dict[str, Any]:
    """Merge the shard states in ``parts`` into the state dicts of the full model, optimizer and scheduler.

    ``parts`` must be in shard order. The values are also copied into ``full_model.model``.
    """
    parts = list(map(full_model.sliced.with_references, parts))
    references = {}
    with torch.no_grad():
        buffers = dict(full_model.model.named_buffers())
        for part, layout in zip(parts, layouts, strict=True):
            for piece, width in pieces_with_widths(layout):
                if piece.name in full_model.sliced:
                    references[piece.name] = part["values"][piece.name]
                    continue
                values = full_model.params[piece.name].view(-1)[piece.start * width : piece.stop * width]
                values.copy_(part["values"][piece.name].reshape(-1))
            for name, running in part["running"].items():
                buffers[name].copy_(running.view(buffers[name].shape))
    states: dict[str, dict[str, Any]] = {}
    for name, p in full_model.params.items():
        piece_states = [part["optimizer"]["state"][name] for part in parts if name in part["optimizer"]["state"]]
        if piece_states:
            states[name] = {key: concat_state([s[key] for s in piece_states], key, p.shape) for key in piece_states[0]}
    groups = [
        {k: v for k, v in group.items() if k != "params"} | {"params": group_names}
        for group, group_names in zip(parts[0]["optimizer"]["param_groups"], full_model.groups, strict=True)
    ]
    order = [name for group_names in full_model.groups for name in group_names if name in states]
    states = {name: states[name] for name in order}
    if NO_PARAMETER in parts[0]["optimizer"]["state"]:
        states[NO_PARAMETER] = parts[0]["optimizer"]["state"][NO_PARAMETER]
    return {
        "model": retie_weights(dict(full_model.model.state_dict()) | references, full_model.first_names),
        "optimizer": {"state": states, "param_groups": groups},
        "schedule": parts[0]["schedule"],
        ATTRIBUTES: {root: entries for part in reversed(parts) for root, entries in part[ATTRIBUTES].items()},
    }


@torch.no_grad()
def predicted(now: Tensor, before: Tensor, earlier: Tensor, ahead: float) -> Tensor:
    """Predict the parameter values ``ahead`` updates from now by quadratic extrapolation.

    The parabola passes through the last three versions (Newton's backward differences). SpecTrain (Chen et al. 2018)
    and linear weight prediction (Kosson et al. 2021) use a line through two versions instead. With momentum 0.9, the
    parabola stays stable at up to twice the step size.
    """
    move = now - before
    bend = move - (before - earlier)
    return now + ahead * move + ahead * (ahead + 1) / 2 * bend


def compensate_delay(grad: Tensor, displacement: Tensor, strength: float) -> Tensor:
    """Correct a stale gradient for the distance that the parameters have moved since it was computed.

    This is DC-ASGD-a with m = 0 (Zheng et al. 2017). The correction is proportional to the gradient, so it does not
    depend on how a batch is split. Unlike the paper, we clamp it, because the curvature estimate only holds locally. No
    element changes its sign or more than doubles.

    Args:
        grad: The stale gradient.
        displacement: The current parameters minus those that the gradient was computed with.
        strength: The strength of the correction (lambda in the paper).
    """
    return grad.addcmul(grad.abs(), displacement.mul(strength).clamp_(-1, 1))


def slice_state(state: Mapping[str, Any], start: int, stop: int) -> dict[str, Any]:
    """Return the optimizer state for elements ``start`` to ``stop`` of a parameter."""
    # A server with replicas holds several pieces, which must not share a tensor such as Adam's step counter.
    return {k: v.reshape(-1)[start:stop].clone() if is_per_element(k, v) else deepcopy(v) for k, v in state.items()}


def concat_state(values: Sequence[Any], key: str, shape: Sequence[int]) -> Any:
    """Concatenate the pieces of one optimizer state entry. This is the inverse of ``slice_state``."""
    if len(values) == 1 or not is_per_element(key, values[0]):
        return values[0]
    return torch.cat([v.reshape(-1) for v in values]).view(tuple(shape))
