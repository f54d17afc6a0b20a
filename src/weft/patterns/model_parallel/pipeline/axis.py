"""The ``pipeline`` axis: each worker holds some stages of the model, and passes activations to the next."""

from __future__ import annotations

import gc
import itertools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from msgspec import convert
from torch import nn

from weft.comm.link import all_gather_object
from weft.engine.attributes.lost_state import DIGESTS
from weft.engine.evaluation.metrics import MetricSums, validate_sums
from weft.engine.optimizers.parameter_replacement import replace_parameters
from weft.engine.step.forward_backward import Precision
from weft.errors import TaskError
from weft.patterns.model_parallel.axis import Axis, AxisSetup
from weft.patterns.model_parallel.layout import PIPELINE
from weft.patterns.model_parallel.pipeline.borrowed_parameters import BorrowedParameters, WritableParameters
from weft.patterns.model_parallel.pipeline.executor import PipelineExecutor, SeededCall
from weft.patterns.model_parallel.pipeline.shared_parameters import SharedParameters
from weft.patterns.model_parallel.pipeline.stage_dry_run import meta_parameters
from weft.patterns.model_parallel.pipeline.surprises import Needs
from weft.patterns.model_parallel.planning.facts import PipelineFacts
from weft.patterns.model_parallel.planning.schedule.schedules import find
from weft.patterns.model_parallel.planning.schedule_choice import AUTO, CHANNEL
from weft.task_support.loss_sums import loss_sums
from weft.utils.formatting import format_bytes
from weft.utils.manual_pages import with_page
from weft.verification import Check

#: The validation batches that are in a pipeline at once, per worker. More would shrink the bubble, but need memory.
BATCHES_PER_WORKER = 4
LARGE_LOAN_BYTES = 16 << 20  # a smaller one is not worth a warning


class PipelineAxis(Axis):
    def __init__(self, setup: AxisSetup) -> None:
        super().__init__(setup)
        chosen = setup.split.chosen
        assert chosen is not None
        self.facts = PipelineFacts.of(self.ctx.facts)
        self.chosen = chosen
        self.link = self.position.link_on(PIPELINE)
        self.cleanup = setup.cleanup
        self.is_schedule_automatic = setup.split.pipelined.schedule == AUTO
        self.background_groups = [name for name in self.ctx.groups if name.startswith(CHANNEL)]
        self.worker.why_buffers_fixed = "the buffers that each stage writes to were determined before training"

    def apply(self, inner: Callable[[nn.Module], None], model: nn.Module) -> None:
        position = self.position

        # Move the parameters that none of this worker's stages use to the meta device. The clones have their own
        # storage, so deferred initialization does not materialize them.
        unused = [name for name in self.facts.uses if position.pipeline_rank not in position.holders(name)]
        placeholders = meta_parameters(model, unused)
        replace_parameters(
            model, {key: nn.Parameter(p.data.clone(), p.requires_grad) for key, p in placeholders.items()}
        )
        inner(model)

        self.shared = SharedParameters(model, position)
        ranks = next(ranks for ranks in position.layout.groups(PIPELINE) if position.rank in ranks)
        self.executor = PipelineExecutor(
            self.ctx, model, self.facts, self.chosen, position.pipeline_rank, ranks, self.shared
        )
        self.cleanup.callback(self.executor.close)
        self._report_split_backward()

    def _report_split_backward(self) -> None:
        """Report the preflight's comparison of a split backward pass with an unsplit one, if it affects the run."""
        facts = self.facts
        verifier = self.ctx.verifier
        if facts.is_split_wrong and self.is_schedule_automatic:
            verifier.repaired(
                Check.SPLIT_BACKWARD,
                f"Schedules that split the backward pass were excluded, because {facts.unsplit}. The result is not "
                "affected.",
            )
        elif find(self.chosen.program.schedule).splits_backward and not facts.flow.has_side_gradients:
            if facts.why_split_unchecked:
                verifier.skipped(Check.SPLIT_BACKWARD, facts.why_split_unchecked)
            else:
                verifier.passed(Check.SPLIT_BACKWARD)

    # Paths that the preflight has not seen

    def meet_needs(self) -> list[int]:
        """Give the stages what they have lacked, and return the numbers of the calls that must be repeated.

        All workers of the pipeline call this together. It raises TaskError if nothing would help.
        """
        staged = self.executor.staged
        by_rank = all_gather_object(self.link, list(self.executor.needs.items()))
        self.executor.needs.clear()
        reports = [(rank, number, convert(needs, Needs)) for rank, own in enumerate(by_rank) for number, needs in own]
        flow = staged.flow
        for _, _, needs in reports:
            if not needs.parameters and needs.added_to(staged.flow) == staged.flow:
                raise TaskError(needs.describe())
            flow = needs.added_to(flow)
        for rank, _, needs in reports:
            self.shared.lend(needs.parameters, rank)
            self._warn_of_loan(needs, rank)
        if reports:
            gc.collect()  # the traceback of a surprise keeps the discarded activations alive
        if flow != staged.flow:
            staged.follow(flow)
        return sorted(number for _, number, _ in reports)

    def _warn_of_loan(self, needs: Needs, rank: int) -> None:
        nbytes = sum(self.model.get_parameter(name).nbytes for name in needs.parameters)
        if nbytes >= LARGE_LOAN_BYTES and rank == self.position.pipeline_rank:
            text = (
                f"A batch needs {needs.module!r} on pipeline worker {rank}, which now borrows {format_bytes(nbytes)} "
                "of parameters in every step. The result is not affected. To avoid that traffic, begin the training "
                "set with an example that uses the module, and leave it out of the task's blocks(model)."
            )
            self.ctx.emit("warning", text=with_page(text, "pipeline"), once=True)

    def run_calls(self, calls: Iterator[SeededCall], count: int) -> list[Any]:
        """Run ``count`` calls through the stages without gradients. Only the last stage returns their results."""
        calls, copies = itertools.tee(calls)
        with self.shared.borrowing():
            results = self.executor.evaluate(calls, count)
        taken = list(itertools.islice(copies, count))
        pending = list(range(count))
        while pending := [pending[number] for number in self.meet_needs()]:
            with self.shared.borrowing():
                repeated = self.executor.evaluate((taken[number] for number in pending), len(pending))
            results |= {pending[number]: result for number, result in repeated.items()}
        return [results[number] for number in sorted(results)]

    # Training

    def begin_step(self) -> None:
        self.executor.writes.begin_step()

    def before_forward(self) -> None:
        self.check_frozen()

    def check_frozen(self) -> None:
        """Raise TaskError if the task froze a parameter during training.

        A pipeline calls ``loss`` several times per step, so a task that counts those calls would freeze the parameter
        at the wrong step.
        """
        for name, p in self.worker.params.items():
            if not p.requires_grad:
                raise TaskError(
                    f"{type(self.ctx.task).__name__} freezes parameter {name!r} during training. Pipeline parallelism "
                    "does not support this, because it calls loss() several times per step and the parameter could be "
                    "frozen at the wrong step. Freeze it in model() for the whole run, or use --pattern allreduce."
                )

    @property
    def waited_s(self) -> float:
        return sum(channel.waited_s for channel in self.executor.channels)

    # Between steps

    def evaluating(self) -> AbstractContextManager[Any]:
        return BorrowedParameters(self.model, self.position) if self.facts.why_not_staged else nullcontext()

    def evaluate_in_stages(self, batches: Iterator[Any], count: int, precision: Precision) -> Iterator[MetricSums]:
        """Evaluate the next ``count`` batches through the pipeline. Only the last stage yields their results."""
        window = BATCHES_PER_WORKER * self.link.world
        for first in range(0, count, window):
            yield from self._evaluate_window(batches, min(window, count - first), precision)

    def _evaluate_window(self, batches: Iterator[Any], count: int, precision: Precision) -> Iterator[MetricSums]:
        task = self.ctx.task
        loss_aside = self.facts.loss_aside

        def call(method: Callable[..., Any], batch: Any) -> Any:
            with precision():
                return method(self.model, batch)

        methods: list[Callable[..., Any]] = [task.evaluate]
        if loss_aside:
            methods.append(partial(loss_sums, task))

        def calls() -> Iterator[SeededCall]:
            for batch in batches:
                seed = int(torch.randint(1 << 62, ()))
                yield from (SeededCall(partial(call, method, batch), seed) for method in methods)

        results = iter(self.run_calls(calls(), count * len(methods)))
        for parts in results:
            sums = next(results) if loss_aside else None
            yield validate_sums(task, parts, lambda: sums)  # noqa: B023

    def accessing_model(self) -> AbstractContextManager[Any]:
        return WritableParameters(self.model, self.position)

    def state(self, inner: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        worker = self.worker
        configs = worker.training_state.configs
        if configs.configs:  # only the last stage runs the loss to its end
            changes = all_gather_object(self.link, configs.changes())
            configs.elsewhere = [changes[rank] for rank in self.chosen.program.placement]
        state = inner()

        # Add a record for each stage of rank 0's pipeline, because a module changes only where it runs.
        if not any(index for axis, index in self.position.place.items() if axis != PIPELINE):
            own = state[DIGESTS] if worker.saves_common_state else worker.hooks.lost_state.record()
            state[DIGESTS] = [record for records in all_gather_object(self.link, own) for record in records]
        return state
