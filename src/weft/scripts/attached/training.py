"""The base class that tracks a script's training loop through hooks on its model and optimizer.

A single process uses the base class directly. Each pattern has a subclass that adds the communication.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from weft.comm.link import WORLD, Link
from weft.data.seeding import key_int
from weft.engine.context import Resume, StepReport
from weft.engine.facts import Facts
from weft.engine.training.memory_layout import in_layout_of
from weft.engine.training.optimizers.optimizer_state import inner_optimizers
from weft.engine.training.rng_state import seed_torch
from weft.engine.training.traffic_meter import Meter
from weft.errors import Incompatible, Mismatch
from weft.machine.allocator import reuse_memory_between_steps
from weft.scripts.attached.equivalence.trial import EquivalenceTrial
from weft.scripts.attached.hooks import BackwardWatch, CleanCopies, Hook
from weft.scripts.attached.local_batches import LocalBatch, mark, marked_in, moved
from weft.scripts.attached.lockstep import Call, Lockstep, Position
from weft.scripts.attached.loop_checks import BufferCheck, LossChecks, OtherOptimizers
from weft.scripts.attached.random_numbers import gpu_generators
from weft.scripts.attached.script_state import UnsavedState
from weft.scripts.checksums import are_close, checksum_of_samples
from weft.scripts.recorder import Recorder

LOAD_TOGETHER = (
    "If the script loads weights, load them on all workers, and call run.barrier() first if worker 0 has just saved "
    "them."
)


class Training:
    """The state of a script's training loop.

    Attributes:
        model: All prepared modules, combined into one.
        modules: The prepared modules, as the script calls them.
        sums: Whether the loss is a sum over examples rather than a mean.
    """

    def __init__(
        self,
        lockstep: Lockstep,
        recorder: Recorder,
        facts: Facts,
        model: nn.Module,
        modules: Sequence[nn.Module],
        sums: bool,
        trial: EquivalenceTrial | None,
        is_verified: bool,
    ) -> None:
        self.lockstep, self.recorder, self.model, self.modules, self.sums = lockstep, recorder, model, modules, sums
        self.device = next((p.device for p in model.parameters()), torch.device("cpu"))
        self.config, self.facts = recorder.config, facts
        self.handles: list[RemovableHandle | BackwardWatch | CleanCopies] = []
        self.optimizers: list[Optimizer] = []
        self.stepping: list[Optimizer] = []  # the optimizers, with wrappers replaced by their inner optimizers
        self.outer_optimizer: Optimizer | None = None  # the pattern's optimizer, if any
        self._stepped: set[Optimizer] = set()
        self._last_stepped: Optimizer | None = None
        #: The gradient scale that makes the mean over workers equal the global batch's gradient. None before any batch.
        self.factor: float | None = None
        self._explicit_count: float | None = None  # the count passed to run.weigh
        self.share: LocalBatch | None = None  # the current local batch
        self.seen = 0.0  # examples attributed to this worker in the latest pass over a loader
        self.duplicated_examples = 0  # examples in that pass that every worker processed
        self.syncs = True  # False within run.no_sync()
        self.has_own_rng = self.link.rank == 0  # whether this worker has its own random stream
        self.reduces_batches = False  # the script has called run.gather or run.mean within this pass
        self.has_unapplied_gradients = self.in_closure = False
        self.trial, self.is_verified, self._has_stepped = trial, is_verified, False
        self.unsaved = UnsavedState(model)
        self._local_batches = 0  # training batches so far, including those known only from run.weigh
        self._backward_batch: int | None = None  # the local batch of the last backward pass, if it had one
        self._loss_checks = LossChecks(self.link.world, sums, is_verified, recorder.warn)
        self._other_optimizers, self.buffer_check = OtherOptimizers(lockstep), BufferCheck(model, recorder.warn)
        self._meter, self._report = Meter({WORLD: self.link}), StepReport()
        self._step_started_at = self._batch_requested_at = time.perf_counter()
        self.start()
        if self.link.world > 1 or trial is not None:
            self.handles.append(BackwardWatch(self._before_backward, self._after_backward))
        if self.link.world > 1:
            self.handles.append(register_optimizer_step_pre_hook(torch.compiler.disable(self._before_any_step)))
        self.params = dict(model.named_parameters())
        lockstep.reconcile = self.reconcile
        for module in modules if self.link.world > 1 else ():
            if not isinstance(module, torch.jit.ScriptModule):
                hook = Hook(self._before_forward)
                self.handles.append(module.register_forward_pre_hook(hook, with_kwargs=True, prepend=True))
                self.handles.append(CleanCopies(module))

    def start(self) -> None:
        """Set up the pattern's state."""

    def reconcile(self, positions: Sequence[Position]) -> bool:
        """Decide whether this worker's call may proceed, given what all workers are doing.

        See ``Lockstep.reconcile``.
        """
        return self.lockstep.require_same_call(positions)

    @property
    def link(self) -> Link:
        return self.lockstep.link

    @property
    def evaluates(self) -> bool:
        return not torch.is_grad_enabled()

    @property
    def examples(self) -> float:
        """This worker's default weight in ``run.mean``.

        This is the count passed to ``run.weigh``, if any. Otherwise, it is the size of the current local batch, or the
        number of examples in the last pass once the loop has ended.
        """
        if self._explicit_count is not None:
            return self._explicit_count
        return self.share.examples if self.share is not None else self.seen

    # -- batches

    def share_rule(self, batch_size: int | None) -> Callable[[int], LocalBatch]:
        """Return a function that maps the size of a global batch to this worker's part of it.

        If a batch is too small to split, every worker gets all of it. Each worker needs at least one example. During
        training, or if the script gathers or averages results per batch, it needs two, because BatchNorm and
        ``.squeeze()`` mishandle a batch of one. That higher minimum applies only if ``batch_size`` allows it.
        """
        rank, world, is_training = self.link.rank, self.link.world, not self.evaluates
        two_per_worker = (batch_size or 2 * world) >= 2 * world
        return lambda total: LocalBatch.of(
            total, rank, world, 1 + (two_per_worker and (is_training or self.reduces_batches))
        )

    def may_regroup(self, examples: int) -> bool:
        """Return True if examples may be moved into a last evaluation batch that is too small to split.

        This is allowed, with a warning, unless the script calls ``run.gather`` or ``run.mean`` inside the loop.
        ``examples`` is the size of the last batch.
        """
        if not self.reduces_batches:
            self.recorder.warn(
                f"The last evaluation batch has only {examples} example{'s' * (examples != 1)}, too few to split "
                "across the workers, so Weft regroups the last two batches by moving examples into the last one. "
                "Totals are unchanged, but per-batch metrics differ from those of a single process. To keep the "
                "original batches, do not pass this loader to run.prepare."
            )
        return not self.reduces_batches

    def outside_replay(self) -> AbstractContextManager[None]:
        """Return a context manager that pauses the equivalence check's record and replay, as for loading data."""
        return nullcontext() if self.trial is None else self.trial.replay.paused()

    def begin_pass(self) -> int:
        """Start a pass over a loader, and return the number of steps so far."""
        self.lockstep.skipping = False  # a loop needs all workers, so a skipped batch must raise an error
        self.lockstep.agree(Call.EPOCH)
        self.seen, self.duplicated_examples, self.reduces_batches = 0.0, 0, False
        if self.share is None:
            self._loss_checks.forget_batches()
        self._batch_requested_at = time.perf_counter()
        return self.lockstep.steps

    def begin_batch(self, batch: Any, local_batch: LocalBatch, source: int = 0) -> Any:
        """Record the start of a local batch, and return it on the model's device. ``source`` identifies the loader."""
        batch = moved(batch, self.device)
        self.lockstep.batches += 1
        self.share, self._explicit_count = local_batch, None
        self.seen += local_batch.examples
        self.duplicated_examples += local_batch.total * (local_batch.copies > 1)
        self._report.data_s += time.perf_counter() - self._batch_requested_at
        if not self.evaluates:
            self._report.examples += local_batch.total
            self._set_factor_from(local_batch)
            self._loss_checks.on_batch(local_batch, source)
            self._on_training_batch()
        if self.link.world > 1:
            mark(batch, local_batch)
        return batch

    def _on_training_batch(self) -> None:
        self._local_batches += 1
        if self._local_batches == 1:
            self.unsaved.remember()
        if self.link.world > 1:
            self._other_optimizers.on_batch()
            if not (self._has_stepped or self.in_closure) and self._local_batches & (self._local_batches - 1) == 0:
                self.check_not_trained_by_hand()

    def check_not_trained_by_hand(self) -> None:
        """Raise an error if the script updates parameters manually in a way that makes the workers diverge.

        This is called at batches 1, 2, 4, ... until a prepared optimizer takes its first step.
        """

    def end_batch(self) -> None:
        self._batch_requested_at = time.perf_counter()

    def leave_pass(self, steps_before: int) -> None:
        """Clean up after a pass over a loader. This must not communicate, because it also runs after an exception."""
        self.share = self._explicit_count = None

    def end_pass(self, steps_before: int) -> None:
        """Finish a complete pass over a loader, and give all workers the torch random state of worker 0.

        A random split of the data between epochs is then the same on all workers.
        """
        self.lockstep.agree(Call.SYNC)
        for generator in (torch.default_generator, *gpu_generators(self.device)):
            self.link.broadcast([state := generator.get_state()])
            generator.set_state(state)
        self.has_own_rng = self.link.rank == 0

    def _before_forward(self, module: nn.Module, args: Any, kwargs: Any) -> None:
        self.before_forward(module)
        if self.evaluates:
            self._loss_checks.on_evaluation()
        elif self._explicit_count is None:
            self._loss_checks.on_forward(local_batch := marked_in((args, kwargs)))
            if local_batch:
                self._set_factor_from(local_batch)

    def before_forward(self, module: nn.Module) -> None:
        pass

    def _set_factor_from(self, local_batch: LocalBatch) -> None:
        fraction = 1 / local_batch.copies if self.sums else local_batch.examples / local_batch.total
        self.set_factor(fraction * self.link.world)

    def weigh(self, count: float) -> None:
        counts = self.lockstep.agree(Call.WEIGH, count)
        self._explicit_count = count
        if self.share is None:
            self._on_training_batch()
        if self.sums:
            self.set_factor(len(counts) / (self.share.copies if self.share else 1))
        else:
            self.set_factor(count * len(counts) / sum(counts) if count else 0.0)

    def set_factor(self, factor: float) -> None:
        if not self.has_own_rng and self.trial is None:  # otherwise all workers would use the same dropout masks
            seed_torch(key_int(int(torch.randint(2**62, ())), "worker", self.link.rank))
            self.has_own_rng = True
        self.factor = factor

    def _before_backward(self, loss: torch.Tensor | None) -> None:
        is_local = self.share is not None or self._explicit_count is not None
        self._backward_batch = self._local_batches if is_local else None
        if self.link.world > 1:
            with self.outside_replay():
                self._loss_checks.on_backward(loss, self._explicit_count is not None)
        if self.trial is not None:
            self.trial.before_backward(loss)

    def _after_backward(self) -> None:
        self.has_unapplied_gradients = True
        is_ready = self.link.world == 1 or (self.optimizers and self.factor is not None)
        if not is_ready and self.syncs and any(p.grad is not None for p in self.params.values()):
            self.check_ready()
        if self.trial is not None and not self.lockstep.skipping:
            self.trial.after_backward(self.in_closure)

    def check_ready(self) -> None:
        """Raise Incompatible if a backward pass has no prepared optimizer or no known batch."""
        if not self.optimizers:
            raise Incompatible(
                "The script calls backward, but no optimizer was prepared, so Weft cannot tell when a training step "
                "ends. Pass the optimizer to run.prepare. If the script updates the parameters manually, use "
                "torch.optim.SGD or an Optimizer subclass instead."
            )
        if self.factor is None:
            raise Incompatible(
                "The script calls backward on a batch that Weft has not seen, so all workers may be doing the same "
                "work. Loop over the loader that run.prepare returns. Without a DataLoader, write `x, y = "
                "run.split(x, y)`. If each worker has its own data, call run.weigh(len(x))."
            )

    # -- steps

    def add_optimizer(self, optimizer: Optimizer) -> None:
        self.check_optimizer(optimizer)
        self.optimizers.append(optimizer)
        for each in inner_optimizers(optimizer) or [optimizer]:
            self.stepping.append(each)
            self.handles.append(each.register_step_pre_hook(torch.compiler.disable(self._before_step)))
            self.handles.append(each.register_step_post_hook(torch.compiler.disable(self._after_step)))

    def check_optimizer(self, optimizer: Optimizer) -> None:
        known = {id(p) for p in self.model.parameters()}
        if unknown := [p for group in optimizer.param_groups for p in group["params"] if id(p) not in known]:
            raise Incompatible(
                f"{type(optimizer).__name__} updates {len(unknown)} tensor{'s' * (len(unknown) != 1)} that no "
                "prepared model holds, so each worker would train its own copy. The first such tensor has shape "
                f"{tuple(unknown[0].shape)}. Pass the module that owns it to run.prepare together with the model, and "
                "put standalone parameters in a torch.nn.ParameterList."
            )

    def completes_step(self, optimizer: Optimizer) -> bool:
        """Return True if this ``step()`` call of ``optimizer`` completes a training step.

        With several optimizers, a training step is complete once all of them have stepped. It is also complete if the
        same optimizer steps a second time, because the others may be used only in another phase of training.
        """
        return (
            optimizer in self._stepped
            or optimizer is self._last_stepped
            or len(self._stepped) == len(self.stepping) - 1
        )

    def _before_any_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if optimizer not in (*self.stepping, *self.optimizers, self.outer_optimizer):
            self._other_optimizers.check(optimizer, self.params.values(), self._backward_batch)

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        self.recorder.check_may_train()
        closure = kwargs.get("closure") or (args[1] if len(args) > 1 and callable(args[1]) else None)
        if closure is None and self.link.world > 1:
            self.check_ready()
        self.before_step(optimizer)
        return None if closure is None else (args[:1], kwargs | {"closure": lambda: self._call_closure(closure)})

    def _call_closure(self, closure: Callable[[], Any]) -> Any:
        self._loss_checks.before_closure()
        self.in_closure = True
        try:
            loss = closure()
        finally:
            self.in_closure = False
        self._loss_checks.after_closure()
        return self.loss_of_closure(loss)

    def before_step(self, optimizer: Optimizer) -> None:
        pass

    def loss_of_closure(self, loss: Any) -> Any:
        return loss

    def _after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if self.lockstep.skipping:
            return
        if not self._has_stepped and self.link.world > 1:
            reuse_memory_between_steps(self.device.type, self.config.pattern)
        self.has_unapplied_gradients, self._has_stepped = False, True
        self._report.record_rates(*self.stepping)
        if self.trial is not None:
            self.trial.after_update(optimizer, self.completes_step(optimizer))
        if self.completes_step(optimizer):
            self._stepped.clear()
            self.finish_step()
        else:
            self._stepped.add(optimizer)
        self._last_stepped = optimizer

    def finish_step(self) -> None:
        self.lockstep.steps += 1
        self.after_step()
        report, now = self._report, time.perf_counter()
        self._meter.end(report)
        report.compute_s = max(0.0, now - self._step_started_at - report.data_s - report.exchange_s - report.wait_s)
        self.recorder.add(self.lockstep.steps, report)
        self._report, self._step_started_at = StepReport(), now
        self._meter.begin()

    def after_step(self) -> None:
        pass

    def sync(self) -> None:
        """Make the model equal on all workers."""

    def check_equal(self) -> None:
        if not self.in_closure and not are_close(
            self.lockstep.agree(Call.SYNC, checksum_of_samples(self.model.parameters()))
        ):
            raise Mismatch(
                f"The workers' models differ after step {self.lockstep.steps}. The script probably changes the "
                "parameters in a way that Weft does not synchronize, for example by using torch.autograd.grad or "
                f"random numbers, adding a layer, or loading a file. {LOAD_TOGETHER}"
            )

    def schedulers_and_scalers(self) -> dict[str, list[Any]]:
        """Return the script's schedulers and GradScalers, under names that are the same on all workers.

        They are found through the garbage collector, so that checkpoints include those that were not prepared.
        """
        alive = [each for each in gc.get_objects() if issubclass(type(each), (LRScheduler, torch.amp.GradScaler))]
        inner = {id(child) for each in alive for child in getattr(each, "_schedulers", ())}
        optimizers = [*self.optimizers, *self.stepping]
        found: dict[str, list[Any]] = {}
        for each in alive:
            if isinstance(each, torch.amp.GradScaler):
                found.setdefault("GradScaler", []).append(each)
            elif id(each) not in inner and getattr(each, "optimizer", None) in optimizers:
                found.setdefault(f"{type(each).__name__} of optimizer {optimizers.index(each.optimizer)}", []).append(
                    each
                )
        return found

    # -- checkpoints

    #: Whether the optimizer state differs between workers.
    optimizers_differ = False

    def gradients(self) -> dict[str, torch.Tensor]:
        """Return the accumulated gradients by parameter name. With a sharded model, all workers must call this."""
        return {name: p.grad.to_dense() for name, p in self.params.items() if p.grad is not None}

    def load_gradients(self, gradients: Mapping[str, torch.Tensor]) -> None:
        sparse = {each.name for each in self.facts.params if each.sparse}
        for name, gradient in gradients.items():
            p = self.params[name]
            p.grad = (gradient.to_sparse(1) if name in sparse else in_layout_of(gradient.clone(), p)).to(p.device)

    def exchange_state(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the pattern's checkpoint state as (state common to all workers, state of this worker).

        All workers must call this together. The model may hold the workers' average until ``after_checkpoint`` is
        called.
        """
        return {}, {}

    def load_exchange(self, resume: Resume) -> None:
        pass

    def after_checkpoint(self) -> None:
        pass

    def close(self) -> None:
        while self.handles:
            self.handles.pop().remove()

    def replace(self) -> None:
        """Stop tracking these models and optimizers, because a later ``run.prepare`` call has replaced them."""
        self.sync()
        self.close()
        for optimizer in self.stepping if self.link.world > 1 else ():
            optimizer.register_step_pre_hook(reject_replaced_optimizer)


def reject_replaced_optimizer(optimizer: Optimizer, args: Any, kwargs: Any) -> None:
    raise Incompatible(
        "The script trains a model that a later run.prepare call has replaced. Pass all models that train together "
        "to one call, as in run.prepare(generator, critic, ...)."
    )
