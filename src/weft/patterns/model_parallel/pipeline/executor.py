"""Runs one worker's share of a pipeline schedule.

Outputs are sent as soon as they are computed, and inputs are received in the background.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from weft.comm.channel import NcclChannel, TensorChannel, close_all, fail_together
from weft.engine.context import Context
from weft.engine.feed.batches import check_loss
from weft.engine.inspection.rng_state import preserve_host_rng, seed_everything
from weft.engine.model.precision import initial_gradient
from weft.engine.model.running_buffers import discard_writes
from weft.engine.step.forward_backward import PendingLoss
from weft.engine.step.loss_weigher import Correction
from weft.errors import CommError, PeerLost
from weft.patterns.model_parallel.axis import nested
from weft.patterns.model_parallel.passes import SplitPasses
from weft.patterns.model_parallel.pipeline.backward import (
    full_backward,
    input_gradient,
    needing_gradients,
)
from weft.patterns.model_parallel.pipeline.shared_parameters import SharedParameters
from weft.patterns.model_parallel.pipeline.stage_runner import StagedModel, ignore
from weft.patterns.model_parallel.pipeline.stage_writes import StageWrites
from weft.patterns.model_parallel.pipeline.surprises import Needs, Surprise, abandoned, is_abandoned
from weft.patterns.model_parallel.pipeline.tape import Boundary
from weft.patterns.model_parallel.pipeline.time_chunks import Wave
from weft.patterns.model_parallel.planning.facts import PipelineFacts
from weft.patterns.model_parallel.planning.schedule.channels import Transfer, channel_order, issue_order
from weft.patterns.model_parallel.planning.schedule.schedules import Action, Input, forward_only
from weft.patterns.model_parallel.planning.schedule_choice import ChosenPipeline, channel_name


class ForwardResult(NamedTuple):
    """The differentiable inputs and outputs of a stage's forward pass on one micro-batch."""

    inputs: list[Tensor]
    output: list[Tensor]


class SeededCall(NamedTuple):
    """A function that calls the model once, and the seed of its random numbers, which is the same on all stages."""

    code: Callable[[], Any]
    seed: int


class PipelineExecutor:
    """Runs the pipeline stages assigned to this worker, and exchanges activations and gradients with its neighbors.

    Args:
        pipeline_rank: This worker's pipeline rank.
        pipeline_group: The global rank of each worker in the pipeline.
    """

    def __init__(
        self,
        ctx: Context,
        model: nn.Module,
        facts: PipelineFacts,
        chosen: ChosenPipeline,
        pipeline_rank: int,
        pipeline_group: Sequence[int],
        shared: SharedParameters,
    ) -> None:
        groups = ctx.groups
        deadline_s = ctx.link.deadline_s
        self.pipeline_rank = pipeline_rank
        self.through_time = facts.through_time
        self.num_items = len(facts.items)
        self.program = chosen.program
        self.stages = chosen.stages
        self.staged = StagedModel(ctx.task, model, [item.name for item in facts.items[:-1]], facts.flow)
        self.staged.device = ctx.device  # this worker's stages may have no parameters
        self.staged.track_buffers({b.name for b in ctx.facts.model.running}, facts.uses)
        self.staged.may_skip = self.staged.may_repeat = True
        self.writes = StageWrites(self.staged, shared)
        #: What this worker's stages have lacked, by the number of the micro-batch or call.
        self.needs: dict[int, Needs] = {}
        orders = channel_order(self.program)
        self.rank = pipeline_group[pipeline_rank]
        self.order = issue_order(self.program, pipeline_rank)
        self.last_action = [each for each in self.order if not isinstance(each, Transfer)][-1]
        kind = NcclChannel if ctx.link.transport == "nccl" else TensorChannel
        self.outgoing: dict[int, TensorChannel] = {}  # by the peer's pipeline rank
        self.incoming: dict[int, TensorChannel] = {}
        for at, to in orders:
            if at == pipeline_rank:
                self.outgoing[to] = kind(groups[channel_name(at, to)], True, pipeline_group[to], deadline_s)
            elif to == pipeline_rank:
                self.incoming[at] = kind(groups[channel_name(at, to)], False, pipeline_group[at], deadline_s)
        fail_together(self.channels)
        self.num_incoming = {at: len(orders[at, pipeline_rank]) for at in self.incoming}
        self.last = len(self.stages) - 1

    @property
    def channels(self) -> list[TensorChannel]:
        return [*self.outgoing.values(), *self.incoming.values()]

    def step(
        self, passes: SplitPasses, batches: Sequence[Any], weights: Sequence[float], seed: int, is_last: bool
    ) -> list[tuple[float, float]] | None:
        """Run the forward and backward passes of all micro-batches, and return the loss and the weight of each.

        Only the worker with the last stage computes the losses, and corrects the weights. The other workers return
        losses of zero. Each stage reports the values that its own part of the code logs. After a ``Surprise`` in any
        stage, all workers return None.

        Args:
            passes: Provides the loss, its precision, and the axes whose hooks run around each stage.
            weights: Each micro-batch's weight according to ``Task.num_examples``.
            is_last: Whether these are the step's last micro-batches.
        """
        run = PipelineStep(self, passes, batches, weights, seed, is_last)
        for at, channel in self.incoming.items():
            channel.expect(self.num_incoming[at])
        with self._seeded(run.seed_item):
            for each in self.order:
                run.mailbox.transfer(each) if isinstance(each, Transfer) else run.execute(each)
        for channel in self.channels:
            channel.flush()
        if run.is_abandoned:
            return None
        if run.losses:  # last, because this waits for the GPU
            passes.worker.timer.wait()
        log = passes.worker.report.logged
        return [run.losses[k].read(log) if run.losses else (0.0, weight) for k, weight in enumerate(weights)]

    @contextmanager
    def _seeded(self, seed_item: Callable[[int], None]) -> Iterator[None]:
        """Reseed the random generators with ``seed_item`` before each part of the model that runs in this context.

        This makes random numbers independent of where the model is split. The generator states are restored on exit, so
        other code, such as the dataset, is not affected.
        """
        self.staged.on_item = seed_item
        try:
            with preserve_host_rng(), torch.random.fork_rng(devices=[]):
                yield
        finally:
            self.staged.on_item = ignore

    def evaluate(self, calls: Iterator[SeededCall], count: int) -> dict[int, Any]:
        """Run ``count`` calls through the pipeline without gradients, so that the stages work on several at once.

        The worker with the last stage returns the results by number, except for those of calls with a ``Surprise``.
        Each call is taken from ``calls`` only when it is due, which may load its batch.
        """
        program = forward_only(self.program, count)
        remaining = Counter({way: len(actions) for way, actions in channel_order(program).items()})

        def receive_ahead(sender: int) -> None:
            if remaining[sender, self.pipeline_rank]:
                remaining[sender, self.pipeline_rank] -= 1
                self.incoming[sender].expect(1)

        for sender in self.incoming:
            receive_ahead(sender)
        mailbox = Mailbox(self)
        taken: list[SeededCall] = []
        results = {}
        for each in issue_order(program, self.pipeline_rank):
            if isinstance(each, Transfer):
                # No stage gets far ahead of the next, or it would time out while slow metrics catch up.
                if each.sender == self.pipeline_rank:
                    self.outgoing[each.receiver].flush()
                else:
                    receive_ahead(each.sender)
                mailbox.transfer(each)
                continue
            if each.microbatch == len(taken):
                taken.append(next(calls))
            needs = program.needs(each)
            received = mailbox.take(needs) if needs else None
            message = abandoned()
            gives = program.produces(each)
            if not is_abandoned(received):
                with self.noting_surprise(each.microbatch):
                    result = self._evaluate_stage(each.stage, taken[each.microbatch], received)
                    if gives is None:
                        results[each.microbatch] = result
                    else:
                        message = result.to_message()
            if gives is not None:
                mailbox.results[gives] = message
        for channel in self.channels:
            channel.flush()
        return results

    @torch.no_grad()
    def _evaluate_stage(self, stage: int, call: SeededCall, received: Sequence[Tensor] | None) -> Any:
        inputs = Boundary.from_message(received, self.staged.device) if received else None
        with self._seeded(lambda item: seed_everything(call.seed + item)), self.writes.checking():
            return self.staged.run(call.code, self.stages[stage], inputs)

    @contextmanager
    def noting_surprise(self, number: int) -> Iterator[None]:
        try:
            yield
        except Surprise as surprise:
            self.needs[number] = surprise.needs

    def close(self) -> None:
        error = sys.exc_info()[1]  # forward a communication error, so that peers learn which rank failed
        left = PeerLost(f"rank {self.rank} exited during a step", (self.rank,))
        close_all(self.channels, error if isinstance(error, CommError) else left)


class Mailbox:
    """Passes the results of a worker's actions to the stages that need them."""

    def __init__(self, executor: PipelineExecutor) -> None:
        self.executor = executor
        self.results: dict[Input, Sequence[Tensor]] = {}  # that are yet to be sent, or used by this worker

    def transfer(self, transfer: Transfer) -> None:
        message, sender, receiver = transfer
        if sender == self.executor.pipeline_rank:
            self.executor.outgoing[receiver].send(tuple(message), self.results.pop(message))
        else:
            self.executor.incoming[sender].post(tuple(message))

    def take(self, needs: Input) -> Sequence[Tensor]:
        if needs in self.results:
            return self.results.pop(needs)
        stages = self.executor.program.placement
        sender = stages[needs.stage - 1] if needs.forward else stages[needs.stage + 1]
        return self.executor.incoming[sender].take(tuple(needs))


class PipelineStep:
    """Executes the actions of one training step, and keeps the tensors that later actions need."""

    def __init__(
        self,
        executor: PipelineExecutor,
        passes: SplitPasses,
        batches: Sequence[Any],
        weights: Sequence[float],
        seed: int,
        is_last: bool,
    ) -> None:
        self.passes = passes
        self.executor = executor
        self.batches = batches
        self.counts = weights
        #: The gradient of each micro-batch's loss, which the last stage corrects after its forward pass.
        self.shares: list[Tensor | float] = [
            passes.worker.scaler.scale * weight / passes.worker.divisor for weight in weights
        ]
        self.seed = seed
        self.last_action = executor.last_action if is_last else None
        self.losses: dict[int, PendingLoss] = {}  # by micro-batch
        self.piece = 0  # the current piece: micro-batch * chunks + chunk
        self.ran: dict[tuple[int, int], ForwardResult] = {}
        self.waves: dict[tuple[int, int], Wave] = {}  # by stage and micro-batch; used only with time chunks
        self.later: dict[tuple[int, int], Callable[[], None]] = {}
        self.mailbox = Mailbox(executor)
        self.is_abandoned = False  # the remaining actions only pass on the news of a surprise

    @cached_property
    def weights(self) -> list[nn.Parameter]:
        """The trainable parameters on this worker, including borrowed ones. Any of its stages may use them."""
        return [p for p in self.executor.staged.model.parameters() if p.requires_grad and not p.is_meta]

    def execute(self, action: Action) -> None:
        needs = self.executor.program.needs(action)
        inputs = self.mailbox.take(needs) if needs is not None else None
        self.is_abandoned |= is_abandoned(inputs)
        if self.is_abandoned:
            output = abandoned()
        elif action.kind == "F":
            output = abandoned()
            with self.executor.noting_surprise(action.microbatch):
                output = self._forward(action.stage, action.microbatch, inputs)
            self.is_abandoned = is_abandoned(output)
        else:
            has_examples = bool(self.counts[action.microbatch // self.executor.program.chunks])
            with nested(axis.backward(action is self.last_action, has_examples) for axis in self.passes.axes):
                output = self._backward(action, inputs)
        if (gives := self.executor.program.produces(action)) is not None:
            self.mailbox.results[gives] = output

    def _backward(self, action: Action, grads: Sequence[Tensor] | None) -> list[Tensor]:
        key = (action.stage, action.microbatch)
        if self.executor.program.chunks > 1:
            return self._wave_backward(*key, grads)
        if action.kind == "W":
            self.later.pop(key, lambda: None)()
            return []
        ran = self.ran.pop(key)
        if grads is None:
            # A filler's zeros would make the optimizer step the parameters that no example has used.
            share = self.shares[action.microbatch]
            has_examples = self.counts[action.microbatch]
            grads = [initial_gradient(loss, share) if has_examples else loss.new_empty(0) for loss in ran.output]
        # PyTorch's split backward pass assumes a chain of blocks.
        if action.kind == "B" or self.executor.staged.flow.has_side_gradients:
            return full_backward(ran.output, grads, ran.inputs)
        output, self.later[key] = input_gradient(ran.output, grads, ran.inputs, self.weights, allows_reuse=True)
        return output

    def _forward(self, stage: int, piece: int, received: Sequence[Tensor] | None) -> list[Tensor]:
        executor = self.executor
        items = self.executor.stages[stage]
        passes = self.passes
        for axis in passes.axes:
            axis.before_forward()
        microbatch, chunk = divmod(piece, executor.program.chunks)
        inputs = Boundary.from_message(received, executor.staged.device) if received else None
        self.piece = piece

        batch = self.batches[microbatch]
        weight = self.counts[microbatch]
        log = passes.worker.report.logged
        first_logged = len(log.entries)

        def loss() -> Tensor:
            with log.recording(weight, self._is_computing):
                return passes.task_loss(batch)

        def run_stage() -> Any:
            if executor.program.chunks > 1:
                return self._wave(stage, microbatch).forward(chunk, inputs, loss)
            output = executor.staged.run(loss, items, inputs)
            self.ran[stage, microbatch] = ForwardResult(needing_gradients(inputs), needing_gradients(output))
            return output

        # A placeholder batch has zero weight and must not change running buffers.
        written = [] if weight else [slot for slot, _ in executor.staged.running]
        has_loss = stage == executor.last and chunk == executor.program.chunks - 1
        has_pending_backward = bool(self.ran or self.waves or self.later)
        with discard_writes(written), passes.precision(), executor.writes.checking(piece, has_pending_backward):
            output, correction = passes.weighed(run_stage, batch) if has_loss else (run_stage(), Correction())
        if has_loss:
            check_loss(output, passes.task)
            self.shares[microbatch] *= correction.weight * correction.loss
            self.losses[microbatch] = passes.fetch(output, weight, correction, first_logged)
        return output.to_message() if isinstance(output, Boundary) else []

    def _is_computing(self) -> bool:
        """Return False while the task's code only replays an earlier stage or time chunk."""
        tape = self.executor.staged.tape
        return tape is not None and tape.is_computing

    def seed_item(self, item: int) -> None:
        """Seed the random generators before the model part with index ``item`` runs.

        The seed depends on the part, the micro-batch and, for parts that run in time chunks, the chunk. Random numbers
        are therefore independent of the stage boundaries and the schedule.
        """
        chunks = self.executor.program.chunks
        items = self.executor.num_items
        piece = self.piece if item in self.executor.through_time else self.piece - self.piece % chunks
        seed_everything(self.seed + piece * items + item)

    def _wave(self, stage: int, microbatch: int) -> Wave:
        executor = self.executor
        key = (stage, microbatch)
        if key not in self.waves:
            self.waves[key] = Wave(
                executor.staged, executor.stages[stage], executor.through_time, executor.program.chunks
            )
        return self.waves[key]

    def _wave_backward(self, stage: int, piece: int, grads: Sequence[Tensor] | None) -> list[Tensor]:
        microbatch, chunk = divmod(piece, self.executor.program.chunks)
        wave = self._wave(stage, microbatch)
        if grads is None:  # the last stage, whose last chunk computed the loss
            grads = [initial_gradient(loss, self.shares[microbatch]) for loss in wave.output[chunk]]
        back = wave.backward(chunk, grads)
        if chunk == 0:
            del self.waves[stage, microbatch]
        return back
