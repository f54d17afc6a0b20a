"""Everything that a checkpoint holds about a replica: its model, optimizer, scheduler, data and random numbers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from weft.config import COMMON_PART, part_of
from weft.engine.attributes.lost_state import DIGESTS
from weft.engine.attributes.state_warnings import overridden_state_warning
from weft.engine.attributes.worker_attributes import ATTRIBUTES
from weft.engine.checks.restored_state import verify_optimizer, verify_weights
from weft.engine.context import Context, Resume
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.inspection.fingerprints import short_digest
from weft.engine.inspection.rng_state import HOST_RANDOM, host_rng_state, set_host_rng_state
from weft.engine.model.config_changes import ConfigChanges, saved_changes
from weft.engine.model.saved_tensors import place_like
from weft.engine.optimizers.epoch_schedule import schedulers_in
from weft.engine.optimizers.hyperparameters import adopt_hyperparameters
from weft.engine.optimizers.optimizer_modes import has_modes
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.optimizers.state_dtypes import adopt_dtypes
from weft.engine.state.model_state import ModelState
from weft.engine.state.saved_attributes import SavedAttributes
from weft.engine.state.schedule_replay import replay_schedule
from weft.engine.state.task_hooks import TASK_STATE, TaskHooks
from weft.engine.step.exchange import WorkerModel
from weft.engine.step.training_data import TrainingData
from weft.engine.update import Transform
from weft.errors import CheckpointError
from weft.resilience.checkpoint import check_same_model
from weft.resilience.state_broadcast import all_gather_state
from weft.utils.manual_pages import with_page


@dataclass
class TrainingState:
    """Saves and restores a replica in a form that does not depend on the pattern."""

    worker: WorkerModel
    model: ModelState
    schedule: Any
    chain: Sequence[Transform]
    hooks: TaskHooks
    attributes: SavedAttributes
    data: TrainingData
    datasets: DatasetState

    def __post_init__(self) -> None:
        self.configs = ConfigChanges(self.worker.model)
        loading = self.worker.ctx.facts.loading
        initial = self.datasets.state_dict(loading.counters) if loading.saves_state else {}
        self._initial_datasets = {path: short_digest(value) for path, value in initial.items()}
        schedulers = schedulers_in(self.schedule)
        self.hooks.lost_state.begin(skipped=[self.worker.optimizer, *schedulers, self.data.dataset])

    def gather(self, records_digests: bool) -> dict[str, Any]:
        """Return the state that rank 0 saves for all workers. All ranks must call this together."""
        ctx = self.worker.ctx
        link = self.worker.link
        streams = rng_streams(ctx, link.world)
        state: dict[str, Any] = {
            HOST_RANDOM: link.all_gather(host_rng_state()),
            "draws": streams,
        }
        if ctx.facts.loading.saves_state:
            dataset_state = self.datasets.state_dict(ctx.facts.loading.counters)
            gathered = all_gather_state(link, dataset_state)
            state["datasets"] = dict(zip(streams, gathered, strict=True))  # by local batch
            state["initial_datasets"] = self._initial_datasets
        if has_modes(self.worker.optimizer):
            state["evaluated"] = self.model.evaluated_state()
        state |= self.local()
        if records_digests:  # last, because the task's state_dict may change attributes
            state[DIGESTS] = self.hooks.lost_state.record()
        return state

    def local(self) -> dict[str, Any]:
        """Return this worker's state, without what ``gather`` collects from the other ranks."""
        state = {
            "model": self.model.state_dict(),
            "schedule": None if self.schedule is None else self.schedule.state_dict(),
            "chain": chain_state(self.chain),
            "stream": self.data.feed.stream_state(),
        }
        if self.hooks.has_state:
            state[TASK_STATE] = self.hooks.state()
        state[ATTRIBUTES] = self.attributes.state()
        return state | self.worker.scaler.state() | self.worker.own_state()

    def meta(self) -> dict[str, Any]:
        """Return the JSON data for a checkpoint's manifest."""
        return self.data.position() | self.configs.meta()

    def restore(self, resume: Resume) -> None:
        """Load a checkpoint saved by any pattern. Raise CheckpointError if it is for a different model."""
        worker = self.worker
        adopt_hyperparameters(worker.ctx, resume, worker.optimizer, self.schedule)
        replay_schedule(worker.ctx, resume, worker.optimizer, self.schedule)
        state = resume.parts[COMMON_PART]

        # Restore the model and its optimization.
        check_same_model(state["model"], worker.model)
        self.model.load(state["model"])
        for part in resume.parts.values():  # under some patterns, every worker has saved an optimizer
            if "optimizer" in part:
                adopt_dtypes(part["optimizer"], state["model"], worker.optimizer, worker.params)
        self.model.load_optimizer(state["optimizer"])
        self._load_schedule(state["schedule"])
        load_chain(self.chain, state["chain"])
        worker.scaler.load(state)

        # Restore the position in the data.
        self.data.seek(resume.meta, state.get("stream"))
        if "datasets" in state:
            saved = state["datasets"]
            dataset_state = saved[rng_streams(worker.ctx, worker.ctx.world)[worker.ctx.rank] % len(saved)]
            if resume.is_task_changed:
                dataset_state = self._without_changed_settings(dataset_state, state.get("initial_datasets", {}))
            self.datasets.load_state_dict(dataset_state)

        self._load_attributes(resume)
        self.configs = ConfigChanges(worker.model, saved_changes(resume.meta))
        restore_host_rng(state, worker.ctx)

    def reload(self, resume: Resume) -> None:
        """Load the model and the attributes again, after a check has run code that may have written large tensors."""
        self.model.load(resume.parts[COMMON_PART]["model"])
        self._load_attributes(resume)
        self.worker.buffers.begin()

    def verify(self, resume: Resume) -> None:
        """Compare what a checkpoint would hold now with ``resume``. All ranks must call this together."""
        ctx = self.worker.ctx
        common = resume.parts[COMMON_PART]
        worker_part = resume.parts.get(part_of(ctx.pattern.recovery.writer_for(ctx.rank)), {})
        optimizer = self.worker.optimizer_state()
        self.verify_model(resume)
        verify_optimizer(ctx.verifier, optimizer, worker_part.get("optimizer", common["optimizer"]))
        self.hooks.lost_state.verify(resume)

    def verify_model(self, resume: Resume) -> None:
        saved = resume.parts[COMMON_PART]["model"]
        verify_weights(self.worker.ctx.verifier, self.model.state_dict(), saved, self.model.first_names)

    def _without_changed_settings(self, saved: Mapping[str, Any], initial: Mapping[str, str]) -> dict[str, Any]:
        """Drop the datasets' state that only the user has changed, and warn if training has changed it too."""
        changed = [path for path, digest in initial.items() if self._initial_datasets.get(path, digest) != digest]
        overridden = [path for path in changed if path in saved and short_digest(saved[path]) != initial[path]]
        if overridden and self.worker.ctx.rank == 0:  # the others have loaded examples to compare their data
            self.worker.ctx.emit("warning", text=with_page(overridden_state_warning(overridden), "resume"))
        return {path: value for path, value in saved.items() if path in overridden or path not in changed}

    def _load_schedule(self, state: Any) -> None:
        if self.schedule is None or state is None:
            return
        placed = place_like(state, self.schedule.state_dict(), self.worker.ctx.device)
        self.schedule.load_state_dict(placed)

    def _load_attributes(self, resume: Resume) -> None:
        worker = self.worker
        options = options_of(worker.optimizer)
        self.attributes.load(resume)
        self.hooks.load(resume)

        # An attribute may refer to a parameter group or to a nested scheduler, and so undo the user's changes.
        if resume.changed:
            for group, adopted in zip(worker.optimizer.param_groups, options):
                group.update(adopted)
            self._load_schedule(resume.parts[COMMON_PART]["schedule"])


def rng_streams(ctx: Context, world: int) -> list[int]:
    """Return a list that identifies, for each rank, which seed its Python and NumPy generators use.

    Ranks that work on the same local batch get the same ID. Without a global batch, every rank has its own.
    """
    workload = ctx.pattern.workload
    if workload.forms_own_batches:
        return list(range(world))
    return [workload.local_batch_of(rank, world) for rank in range(world)]


def restore_host_rng(state: Mapping[str, Any], ctx: Context) -> None:
    """Restore the state of Python's and NumPy's global generators from a checkpoint.

    Nothing is restored if the run resumes with a different number of workers, or with different ranks sharing a local
    batch. Ranks that share a local batch must have the same generator state, and the saved states would not guarantee
    that.
    """
    generators = state.get(HOST_RANDOM, [])
    streams = state.get("draws", list(range(len(generators))))
    if generators and streams == rng_streams(ctx, ctx.world):
        set_host_rng_state(generators[ctx.rank])


def chain_state(chain: Sequence[Transform]) -> list[list[Any]]:
    """Return a (class name, state) pair for each transform that has state."""
    pairs = [[type(transform).__name__, transform.state_dict()] for transform in chain]
    return [[name, state] for name, state in pairs if state]


def load_chain(chain: Sequence[Transform], saved: Iterable[Sequence[Any]]) -> None:
    """Load the result of ``chain_state``. Raise CheckpointError if a saved state has no matching transform."""
    unmatched = [pair for pair in saved if pair]
    for transform in chain:
        names = [name for name, _ in unmatched]
        if type(transform).__name__ in names:
            _, state = unmatched.pop(names.index(type(transform).__name__))
            transform.load_state_dict(state)
    if unmatched:
        raise CheckpointError(
            f"The checkpoint contains the state of {', '.join(name for name, _ in unmatched)}, which the pattern's "
            "current options do not use. Resume with the options that the checkpoint was saved with."
        )
