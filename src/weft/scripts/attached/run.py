"""The object that `weft.attach` returns, which is the entire API for scripts."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from weft.engine.model.devices import script_fallback_warning
from weft.errors import (
    CheckpointError,
    ConfigError,
    DataError,
    DeadlineExceeded,
    Incompatible,
    UnknownName,
    WeftError,
    reject_urls,
)
from weft.scripts.attached import checkpoints
from weft.scripts.attached.equivalence.trial import EquivalenceTrial
from weft.scripts.attached.loader import PreparedLoader
from weft.scripts.attached.local_batches import broadcast_batch, slice_batch
from weft.scripts.attached.lockstep import Call, Lockstep
from weft.scripts.attached.loop_checks import UnpreparedSteps
from weft.scripts.attached.preparation import start_training
from weft.scripts.attached.script_state import is_generator
from weft.scripts.attached.training import Training
from weft.scripts.hints import replacement_for
from weft.scripts.recorder import Recorder
from weft.scripts.rendezvous import Rendezvous
from weft.storage.run_folder import RunFolder

SCALED_SCHEDULE = (
    "The script has read run.workers and prepares a scheduler. Unlike Accelerate, Weft steps a scheduler once per "
    "call and keeps the batch size global, so do not scale schedule lengths or learning rates by run.workers. If the "
    "script does not, leave the scheduler out of run.prepare to silence this warning; checkpoints include it anyway."
)


def _can_prepare(thing: Any) -> bool:
    return thing is None or isinstance(thing, DataLoader) or hasattr(thing, "load_state_dict") or is_generator(thing)


class AttachedRun:
    """One worker's handle on the run of a script.

    All workers must call each method together, except for ``log``, ``print`` and ``no_sync``.

    Attributes:
        rank: This worker's rank, from 0 to ``workers - 1``.
        is_main: True on worker 0, which should be the one that writes files.
        device: This worker's GPU if every worker can have one, and otherwise the CPU.
        run_dir: The run folder.
    """

    def __init__(
        self,
        rendezvous: Rendezvous,
        lockstep: Lockstep,
        recorder: Recorder,
        on_prepared: Callable[[], None],
        trial: EquivalenceTrial | None,
    ) -> None:
        self.rank = rendezvous.rank
        self.is_main = rendezvous.rank == 0
        self.device = rendezvous.own_device()
        self.run_dir = recorder.folder.path
        self.finished = False
        self._rendezvous = rendezvous
        self._lockstep = lockstep
        self._recorder = recorder
        recorder.page = "attach"
        if self.device.type == "cpu" and (text := script_fallback_warning()):
            recorder.warn(text, page="gpus")
        self._on_prepared = on_prepared
        self._current: Training | None = None
        self._stateful: list[Any] = []
        self._trial = trial
        self._has_read_workers = False
        self._unprepared = contextlib.ExitStack()
        if rendezvous.world > 1 or trial is not None:
            self._unprepared.enter_context(UnpreparedSteps(self.is_main).handle)

    def __getattr__(self, name: str) -> NoReturn:
        instead = f" Instead, write {here}." if (here := replacement_for(name)) else ""
        raise AttributeError(
            f"The object returned by weft.attach() has no attribute {name!r}.{instead}", name=name, obj=self
        )

    @property
    def workers(self) -> int:
        """The number of workers."""
        self._has_read_workers = True
        return self._rendezvous.world

    @property
    def step(self) -> int:
        """The number of optimizer steps so far, including those restored by ``load``."""
        return self._lockstep.steps

    def _training(self) -> Training:
        if self._current is None:
            raise Incompatible("No model has been prepared. Call run.prepare(model, optimizer, loader) first.")
        return self._current

    def prepare(self, *objects: Any, reduction: str | None = None) -> Any:
        """Prepare models, optimizers and DataLoaders for distributed training.

        Models and optimizers are modified in place. A prepared loader yields this worker's part of each batch, so its
        ``batch_size`` is the global batch size. Pass all models that train together in one call, because a later call
        with a model replaces them.

        Args:
            *objects: Models, optimizers and DataLoaders. Random generators and other objects with a ``state_dict`` are
                included in checkpoints.
            reduction: Whether the loss is a "mean" or a "sum" over the batch. By default, Weft reads that from the
                loss's autograd graph, and assumes a mean where it cannot tell.

        Returns:
            The prepared objects in the same order, or the object itself if there is only one.

        Raises:
            Incompatible: If an object cannot be distributed.

        Example:
            model, optimizer, loader = run.prepare(model, optimizer, loader)
        """
        if reduction not in (None, "mean", "sum"):
            raise UnknownName.of("reduction", str(reduction), ("mean", "sum"))
        if unsupported := [each for each in objects if not _can_prepare(each)]:
            raise Incompatible(
                "run.prepare takes models, optimizers, DataLoaders, random generators and objects with a state_dict, "
                f"but got an object of type {type(unsupported[0]).__name__}. For batches that do not come from a "
                "DataLoader, use run.split(batch)."
            )
        self._lockstep.agree(Call.PREPARE)
        if modules := [each for each in objects if isinstance(each, nn.Module)]:
            self._start_training(modules, objects, reduction)
        elif reduction is not None:
            raise Incompatible(f"reduction={reduction!r} must be passed in the same run.prepare call as the model.")
        is_unverified = self._rendezvous.world > 1 and not (self._current and self._current.setup.is_verified)
        if self._has_read_workers and is_unverified and any(isinstance(each, LRScheduler) for each in objects):
            self._recorder.warn(SCALED_SCHEDULE)
        prepared = [self._prepare(each) for each in objects]
        return prepared[0] if len(prepared) == 1 else tuple(prepared)

    def _start_training(self, modules: list[nn.Module], objects: tuple[Any, ...], reduction: str | None) -> None:
        """Replace the prepared models with ``modules``. The first loader in ``objects`` gives the batch size."""
        if self._current is not None:
            self._current.replace()
        self._current = training = start_training(
            modules, self._rendezvous, self._lockstep, self._recorder, reduction, self._trial
        )
        training.objects.covered = partial(checkpoints.covered_objects, training, self._stateful)
        self._unprepared.close()
        batch = next((each.batch_size or 0 for each in objects if isinstance(each, DataLoader)), 0)
        of_size = f" of {batch}" if batch else ""
        declared = f", and the loss is treated as a {reduction}" if reduction else ""
        remark = f" They split each batch{of_size}{declared}."
        self._recorder.prepared(training.setup.facts, batch, training.link.transport, remark=remark)
        checkpoints.describe_model(training)  # to warn before training, and not at the first save
        self._on_prepared()

    def _prepare(self, thing: Any) -> Any:
        if issubclass(type(thing), DataLoader):  # a PreparedLoader also passes isinstance
            with contextlib.nullcontext() if self._trial is None else self._trial.replay.paused():
                thing = PreparedLoader(thing, self._lockstep.link, self._training)
        if isinstance(thing, Optimizer):
            if thing not in self._training().optimizers:
                self._training().step_hooks.add_optimizer(thing)
        elif not (thing is None or isinstance(thing, nn.Module) or any(thing is each for each in self._stateful)):
            self._stateful.append(thing)
        return thing

    # -- batches

    def split(self, *batch: Any, dim: int = 0) -> Any:
        """Split a global batch between the workers, and return this worker's part. Use this if there is no DataLoader.

        All workers must pass a batch of the same structure, but only the values of worker 0 are used.

        Args:
            *batch: Tensors, or tuples, lists and dicts of them.
            dim: The batch dimension, such as 1 for time-major sequences.

        Raises:
            DataError: If a value is not a tensor, or the sizes along ``dim`` differ.

        Example:
            x, y = run.split(*get_batch())
        """
        training = self._training()
        training.end_batch()
        self._lockstep.agree(Call.SPLIT)
        global_batch, total = broadcast_batch(batch[0] if len(batch) == 1 else batch, training.link, dim)
        share = training.batches.share_of(total)
        if self._trial is not None and (recorded := self._trial.global_batch(global_batch, share)) is not None:
            global_batch = recorded
        return training.begin_batch(slice_batch(global_batch, share, dim), share)

    def weigh(self, count: float | Tensor) -> None:
        """Weight this worker's loss by a count other than its number of examples. Call this before backward.

        Weft finds the count of a cross-entropy or a masked mean by itself. Use this for other means, such as one inside
        a compiled model, or for batches that Weft does not split. It replaces any count that Weft finds.

        Args:
            count: The number of items that this worker's loss averages over, such as its non-padding tokens.

        Raises:
            DataError: If ``count`` is negative or not finite.

        Example:
            run.weigh((labels != -100).sum())
        """
        if not 0 <= float(count) < float("inf"):
            raise DataError(f"run.weigh({float(count)}) is invalid. Use a finite count of 0 or more.")
        self._training().weigh(float(count))

    @contextlib.contextmanager
    def no_sync(self, enabled: bool = True) -> Iterator[None]:
        """Skip the gradient all-reduce within the block, to save time during gradient accumulation.

        Use it for all micro-batches of a step except the last. It affects only `allreduce` and does not change the
        result.

        Args:
            enabled: If False, gradients are synchronized as usual.

        Example:
            with run.no_sync(not is_last):
                loss.backward()
        """
        with self._training().gradients.no_sync(enabled):
            yield

    # -- metrics

    def mean(self, value: Any, weight: float | None = None) -> Any:
        """Return the weighted mean of ``value`` over all workers.

        Args:
            value: A number, a tensor, or a dict of them.
            weight: This worker's weight. Defaults to its number of examples in the current batch, or in the whole loop
                once that has ended. After ``weigh``, it is that count. A training loss with one cross-entropy is
                weighted by its denominator, so pass the tensor itself if it has class weights. Pass a weight for any
                other mean over labels, such as a validation loss.

        Example:
            run.log(loss=run.mean(loss))
        """
        if weight is None:
            weight = self._current.batches.weight_of(value) if self._current is not None else 1.0
        self._note_reduction()
        weights = self._lockstep.agree(Call.MEAN, float(weight))
        return self._add_up(value, float(weight) / sum(weights) if sum(weights) else 1 / len(weights))

    def sum(self, value: Any) -> Any:
        """Return the sum of ``value`` over all workers.

        Args:
            value: A number, a tensor, or a dict of them, such as a count over a prepared loader.

        Example:
            accuracy = run.sum(correct) / len(dataset)
        """
        self._lockstep.agree(Call.SUM)
        counts = self._current is None or self._lockstep.skipping or self._current.batches.counts_in_sum()
        return self._add_up(value, int(counts))

    def _add_up(self, value: Any, factor: float) -> Any:
        if isinstance(value, Mapping):
            return dict(value) | {key: self._add_up(value[key], factor) for key in sorted(value, key=str)}
        given = value.detach() if isinstance(value, Tensor) else torch.as_tensor(np.asarray(value))
        total = given.to("cpu", torch.float64) * factor if factor else torch.zeros(given.shape, dtype=torch.float64)
        if not self._lockstep.skipping:
            self._lockstep.link.all_reduce([total])
        if isinstance(factor, int) and not given.is_floating_point() and torch.equal(total, total.round()):
            total = total.long()
        if isinstance(value, Tensor):
            return total.to(value.device, value.dtype if value.is_floating_point() else total.dtype)
        return total.numpy() if isinstance(value, np.ndarray) else total.tolist()

    def gather(self, tensor: Any) -> Any:
        """Concatenate the tensors of all workers along dimension 0, in rank order.

        Gathering a local batch returns the global batch.

        Args:
            tensor: A tensor or an array, or tuples, lists and dicts of them.

        Raises:
            Incompatible: If a tensor requires gradients. This method is not differentiable.

        Example:
            predictions, labels = run.gather((logits.argmax(1), y))
        """
        self._note_reduction()
        self._lockstep.agree(Call.GATHER)
        return self._gather(tensor)

    def _gather(self, value: Any) -> Any:
        if value is None:
            return None
        if isinstance(value, Mapping):
            return dict(value) | {key: self._gather(value[key]) for key in sorted(value, key=str)}
        if isinstance(value, tuple | list):
            parts = [self._gather(each) for each in value]
            return getattr(type(value), "_make", type(value))(parts)
        if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
            return self._gather(torch.from_numpy(value.copy())).numpy()
        if not isinstance(value, Tensor):
            raise DataError(
                "run.gather takes tensors and numeric arrays, or tuples, lists and dicts of them, but got a value of "
                f"type {type(value).__name__}. Convert numbers with torch.tensor(...), and gather indices instead of "
                "strings."
            )
        if value.requires_grad and torch.is_grad_enabled():
            raise Incompatible(
                "run.gather is for metrics and does not propagate gradients. Write run.gather(tensor.detach()), or "
                "use weft.gather in a loss."
            )
        rows: Tensor = torch.atleast_1d(value)
        share = self._current and self._current.batches.share
        if self._lockstep.skipping or (share and share.copies > 1):
            return rows
        if self._current is not None and share is None:
            rows = self._current.batches.without_copies(rows)
        return torch.cat(self._lockstep.link.all_gather(rows))

    def _note_reduction(self) -> None:
        if self._current is not None:
            self._current.batches.note_reduction()

    def any(self, condition: object) -> bool:
        """Return True if ``condition`` is true on any worker, so that all workers take the same branch.

        Example:
            if run.any(not loss.isfinite()):
                continue
        """
        return any(self._lockstep.agree(Call.ANY, bool(condition)))

    def log(self, values: Mapping[str, Any] | None = None, /, **more: Any) -> None:
        """Log worker 0's values at the current step, for the report and the trackers.

        Args:
            values: Scalars by name.
            **more: More scalars, as keyword arguments.

        Raises:
            ConfigError: If a value is not a scalar, or ``step`` is passed as a keyword.

        Example:
            run.log(loss=run.mean(loss))
        """
        if "step" in more:
            raise ConfigError(
                "run.log always logs at the optimizer's step, run.step. Remove step=, or log that value under "
                "another name."
            )
        numbers = {}
        for name, value in {**(values or {}), **more}.items():
            try:
                numbers[str(name)] = float(value.detach() if isinstance(value, Tensor) else value)
            except (TypeError, ValueError, RuntimeError) as error:
                raise ConfigError(
                    f"run.log takes only scalars, but {name} is {value!r}. Pass a number or a tensor with one element."
                ) from error
        self._recorder.log(numbers)

    def print(self, *values: object, **options: Any) -> None:
        """Print on worker 0 only."""
        if self.is_main:
            print(*values, **options)

    # -- waiting

    def barrier(self) -> None:
        """Wait until all workers reach this call."""
        self._lockstep.agree(Call.BARRIER)

    @contextlib.contextmanager
    def main_first(self) -> Iterator[None]:
        """Run the block on worker 0 first, and then on the other workers.

        Example:
            with run.main_first():
                dataset = download_dataset()
        """
        if not self.is_main:
            self.barrier()
        yield
        if self.is_main:
            self.barrier()

    def sync(self) -> None:
        """Average the workers' models now. This also happens automatically at the end of each epoch.

        Only `localsgd` and `gossip` need this call. With the other patterns, all workers always have the same model.
        """
        self._training().state.sync()

    # -- checkpoints

    def save(self, **values: Any) -> None:
        """Save a checkpoint. Call this after an optimizer step.

        The checkpoint includes the models, optimizers, schedulers, GradScaler, loader positions and random state. It
        also includes the objects in the script's variables that training has changed, such as an EMA of the model.

        Args:
            **values: Extra values to save, which ``load`` returns.

        Example:
            run.save(epoch=epoch + 1)
        """
        if self._lockstep.skipping:
            self._recorder.warn(
                f"No checkpoint was saved after step {self.step}, because another worker skipped this batch."
            )
            return
        self._lockstep.agree(Call.SAVE)
        checkpoints.save(self._training(), self._stateful, values)

    def load(self, run_dir: str | Path | None = None) -> dict[str, Any]:
        """Resume from the latest intact checkpoint. Call this just before the training loop.

        Args:
            run_dir: The run folder to load from. Defaults to this run's folder.

        Returns:
            The values that were passed to ``save``, or an empty dict in a new run.

        Raises:
            CheckpointError: If ``run_dir`` has no checkpoint, all checkpoints are damaged, the checkpoint does not
                match the script, or one of its objects cannot be restored.

        Example:
            first_epoch = run.load().get("epoch", 0)
        """
        reject_urls(run_dir=run_dir)
        self._lockstep.agree(Call.LOAD)
        folder = self._recorder.folder if run_dir is None else RunFolder.open(run_dir)
        if folder.path.resolve() != self.run_dir.resolve():
            self._recorder.check_may_train()
        if (path := checkpoints.newest(self._training(), folder.checkpoints)) is not None:
            return checkpoints.load(self._training(), self._stateful, path)
        if run_dir is not None:
            raise CheckpointError(
                f"The run in {str(run_dir)!r} has no checkpoint, because its script has not called run.save()."
            )
        self._training().objects.begin()
        return {}

    def finish(self, error: BaseException | None = None) -> None:
        """End the run and remove Weft's hooks from the model and optimizer. This happens automatically at exit.

        Args:
            error: The exception that ended the script, if any.
        """
        if self.finished:
            return
        self.finished = True
        try:
            if error is None:
                self._lockstep.skipping = False
                with contextlib.suppress(DeadlineExceeded):  # worker 0 may still have a lot of work of its own
                    self._lockstep.agree(Call.EXIT)
                if self._current is not None:
                    self._current.objects.check_at_end()
                if self._trial is not None and self._current is not None:
                    self._trial.finish()
        except WeftError as met:
            error = met
            raise
        finally:
            self._unprepared.close()
            if self._current is not None:
                self._current.close()
            self._lockstep.link.close()
            self._recorder.close(error)
