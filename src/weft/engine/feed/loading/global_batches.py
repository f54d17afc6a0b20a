"""The global batches of a run whose task has a sampler: how they are divided, resumed and verified.

Every process reads its own copy of the sampler, and the launcher compares their checksums. An iterator cannot be
saved, so a resume replays the sampler. It then restores what a replay may get wrong if training has influenced the
sampler, which is the batches that were read ahead and the state of the generators.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from itertools import islice
from typing import Any

import numpy as np
import torch

from weft.config import TASK_SAMPLER
from weft.data.partition import Indices
from weft.data.sampler import Draw, bounds_of, check_same_sampling, opposite, part_of, slot_of, with_slots
from weft.engine.context import Context
from weft.engine.feed.loading.epochs import Epochs
from weft.engine.feed.loading.task_sampler import GlobalBatch, TaskSampler, extend_digest
from weft.engine.inspection.fingerprints import sampled, short_digest
from weft.engine.inspection.object_parts import PLAIN
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import abbreviate_names
from weft.verification import BatchSchedule, Check, is_due

KEPT_BATCHES = 256  # a parameter server's worker may be assigned an earlier batch than its last one
PROGRESS_S = 0.5  # between the messages of a replay, which keep it from timing out
COMPARED_ITEMS = 4096  # of a container in the sampler's attributes
MAY_DIFFER = "so the result may differ from an undisturbed run"


class GlobalBatches:
    """Returns a rank's part of each batch of the task's sampler. Its indices have slots (see ``with_slots``).

    Args:
        reporter: The name under which this process reports its checksums, or None if it reports none.

    Attributes:
        step: The number of the batch that ``next`` returns. It may be set, like ``rank``.
        latest: The batch of the latest call to ``next``.
    """

    latest: GlobalBatch

    def __init__(self, ctx: Context, dataset: Any, epochs: Epochs, rank: int, world: int, reporter: int | None) -> None:
        self.ctx = ctx
        self.epochs = epochs
        self.rank = rank
        self.world = world
        self.reporter = reporter
        self.num_examples = len(dataset)
        self.step = 0
        self.is_task_changed = ctx.resume is not None and ctx.resume.is_task_changed
        self.source = TaskSampler(ctx.task, dataset, ctx.config, ctx.total_steps)
        self._initial_generators = self.source.first_generators
        self._bounds: Sequence[int] = range(world + 1)
        self._recent: deque[GlobalBatch] = deque(maxlen=KEPT_BATCHES)
        self._digest = 0  # of all batches of the run
        self._schedule = BatchSchedule()
        self._is_resuming = False  # a state was loaded, and no batch was taken since
        self._is_replay_equal = True
        self._replay_reported_at = 0.0
        self._start = self.state_dict()  # the position at which this process started
        self._position = self._start  # the one that ``_saved`` belongs to
        self._saved: Mapping[str, Any] | None = None

    @property
    def epoch(self) -> int:
        """The epoch of the next new batch."""
        return self.source.epoch if self.source.queue else self.source.epoch + 1

    def next(self) -> Draw:
        if self.step < self.source.step - len(self._recent):
            self.restore(self._saved)
        if self._is_resuming:
            self._finish_resume()
        while self.source.step <= self.step:
            self._recent.append(self._take())
        batch = self.latest = self._recent[self.step - self.source.step]
        self.step += 1
        return Draw(self.local_batch(self.rank), len(batch.indices), batch.epoch, batch.last)

    def local_batch(self, rank: int) -> Indices:
        """Return any rank's part of the latest global batch."""
        begin, end = part_of(len(self.latest.indices), self._bounds, rank)
        return with_slots(self.latest.indices)[begin:end]

    def _take(self) -> GlobalBatch:
        source = self.source
        self.epochs.move_to(self.epoch)
        runs_sampler = source.unread is not None or not source.queue
        with source.own_generators() if runs_sampler else nullcontext():
            if not source.queue:
                source.begin(self.epoch)
            batch = source.take()
        self._digest = extend_digest(self._digest, batch.indices)
        if self.reporter is not None:
            self._report(batch)
        return batch

    def _report(self, batch: GlobalBatch) -> None:
        ctx = self.ctx
        step = self.source.step
        is_compared = self._schedule.advance(batch.epoch) or is_due(step) or step == ctx.total_steps
        if is_compared and (ctx.world > 1 or not ctx.pattern.capabilities.workers_run_optimizer):
            ctx.emit("batch", part=self.reporter, sampled=step, digest=self._digest)

        if ctx.config.steps is None and step == ctx.total_steps:
            epochs = ctx.config.epochs or 1
            is_whole = epochs == int(epochs)
            if not batch.epoch <= epochs <= batch.epoch + 1 or (
                is_whole and (self.epoch, batch.last) != (epochs, True)
            ):
                text = (
                    f"The run ends after batch {step - self.source.first_step:,} of epoch {batch.epoch + 1}, "
                    f"instead of after {epochs:g} epoch(s). The epochs of {self.source.name} had other lengths when "
                    f"its {step:,} steps were planned. Use --steps to choose their number."
                )
                ctx.emit("warning", text=with_page(text, "samplers"), once=True)

    def companion(self, index: int) -> int:
        """Return another example of the same batch if there is one, because the sampler may exclude any other."""
        indices = with_slots(self.latest.indices)
        return int(indices[opposite(slot_of(index), 0, len(indices))])

    def cut(self, shares: Sequence[int]) -> None:
        self._bounds = bounds_of(shares, self.world, sum(shares))

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        """Return the position as JSON data, which is enough for a sampler that training does not influence."""
        if self._is_resuming:
            return self._start
        source = self.source
        return {
            "num_examples": self.num_examples,
            "seed": self.ctx.config.seed,
            "partition": TASK_SAMPLER,
            "epoch": self.epoch,
            "step": source.step,
            "digest": self._digest,
            "latest_epoch": source.epoch,
            "first_step": source.first_step,
            "epoch_digest": source.digest,
        }

    def sampler_state(self) -> Mapping[str, Any] | None:
        """Return the rest of the state, which contains tensors."""
        if self._is_resuming:
            return self._saved
        source = self.source
        return {
            "position": self.state_dict(),
            "queue": torch.from_numpy(np.concatenate([np.empty(0, np.int64), *source.queue])),
            "sizes": torch.tensor(list(map(len, source.queue)), dtype=torch.int64),
            "has_unread": source.unread is not None,
            "rng": list(source.rng),
            "generators": source.generator_states(),
            "first_generators": source.first_generators,
            "seeds": short_digest(self._initial_generators),
            "attributes": self._attribute_digests(),
        }

    def _attribute_digests(self) -> dict[str, str]:
        return {path: short_digest(abridged(value, COMPARED_ITEMS)) for path, value in self.source.attributes().items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Set the position. ``restore`` must follow."""
        check_same_sampling(state, self.state_dict())
        self._start = dict(state)
        self.step = state["step"]

    def restore(self, saved: Mapping[str, Any] | None) -> None:
        """Replay the sampler up to the position, and load the result of ``sampler_state`` if it is available.

        This precedes the restore of the task's state, which may include what the replay advances.
        """
        # A gossip peer combines its own state with another's position. If it is behind, ``next`` catches up.
        if saved is not None and not 0 < saved["position"]["step"] <= self._start["step"]:
            saved = None
        self._saved = saved
        self._position = self._start if saved is None else saved["position"]
        self._recent.clear()
        self._schedule = BatchSchedule()
        self._digest = self._position["digest"]
        if self.source.epoch >= 0:
            self.source = TaskSampler(self.ctx.task, self.source.dataset, self.ctx.config, self.ctx.total_steps)
        source = self.source
        source.load_generator_states(self._initial_generators)
        if not self._position["step"]:
            return

        if self.is_task_changed and saved is not None and saved["seeds"] != short_digest(self._initial_generators):
            text = (
                f"The changed task seeds the generator of {source.name} differently, but the checkpoint overrides it."
            )
            self.ctx.emit("warning", text=with_page(text, "samplers"), once=True)

        # An epoch may build on the earlier ones, as with a list that is shuffled in place.
        self._replay_reported_at = time.monotonic()
        if saved is None or not source.is_from_torch:
            for epoch in range(self._position["latest_epoch"]):
                self._replay(epoch, until=source.step + self._position["first_step"])
        self._replay_latest_epoch(may_fail=saved is not None)
        self._is_resuming = True

    def _replay(self, epoch: int, until: int, may_fail: bool = True) -> None:
        """Begin ``epoch``, and take its batches before step ``until``."""
        source = self.source
        self.epochs.move_to(epoch)
        # The sampler may need state of the task that is not restored yet. The comparisons show what that affects.
        with source.own_generators(), suppress(Exception) if may_fail else nullcontext():
            source.begin(epoch)
            while source.queue and source.step < until:
                source.take()
                if time.monotonic() > self._replay_reported_at + PROGRESS_S:
                    self._replay_reported_at = time.monotonic()
                    text = f"Replaying {source.name}: batch {source.step:,} of {self._position['step']:,}"
                    self.ctx.emit("replaying", text=text)

    def _replay_latest_epoch(self, may_fail: bool) -> None:
        source = self.source
        position = self._position
        saved = self._saved
        if saved is not None:
            source.load_generator_states(saved["first_generators"])
        source.step = position["first_step"]
        self._replay(position["latest_epoch"], position["step"], may_fail)
        self._is_replay_equal = source.digest == position["epoch_digest"]
        source.step = position["step"]
        source.digest = position["epoch_digest"]
        if saved is None:
            return

        ends = saved["sizes"].cumsum(0).tolist()
        source.queue = deque(np.split(saved["queue"].cpu().numpy(), ends)[:-1])
        if not saved["has_unread"]:
            source.unread = None
        source.rng = (saved["rng"][0].cpu().clone(), saved["rng"][1])
        source.load_generator_states(saved["generators"])

    def _finish_resume(self) -> None:
        """Check that the sampler continues its sequence, now that the task's state is restored too."""
        self._is_resuming = False
        ctx = self.ctx
        name = self.source.name
        saved = self._saved or {"has_unread": True, "attributes": {}}
        if saved["has_unread"] and not self._is_replay_equal:  # the epoch may have begun with that state
            self._replay_latest_epoch(may_fail=False)
        current = self._attribute_digests()
        changed = [path for path, digest in saved["attributes"].items() if current.get(path) != digest]

        if self._is_replay_equal and not changed:
            ctx.verifier.passed(Check.NEXT_EXAMPLES)
        elif self.is_task_changed:
            ctx.verifier.skipped(Check.NEXT_EXAMPLES, "The task's code or options have changed.")
            if changed and len(self.source.queue) > 1:
                text = f"{name} has already chosen the batches of this epoch, so its changes apply from the next one."
                ctx.emit("warning", text=with_page(text, "samplers"), once=True)
        elif saved["has_unread"] and not self._is_replay_equal:
            ctx.verifier.mismatch(
                Check.NEXT_EXAMPLES,
                f"{name} yields other batches when it is replayed up to step {self.source.step}, {MAY_DIFFER}. It is "
                "not seeded, or reads values that training changes within an epoch. Seed it and derive such values "
                "from self.progress, or let __iter__ return iter() of a list, which checkpoints hold.",
            )
        elif changed:
            ctx.verifier.lost(
                Check.NEXT_EXAMPLES,
                f"The sampler of {name} has other values in {abbreviate_names(changed)} than when step "
                f"{self.source.step} was saved, {MAY_DIFFER}. Save what training changes in the task's state_dict().",
                is_confirmed=self.source.is_from_torch,  # an attribute of another sampler may be a cache
            )
        elif self.source.is_from_torch:
            ctx.verifier.passed(Check.NEXT_EXAMPLES)
        else:
            why = f"The rest of the epoch was restored, but a replay of {name} cannot confirm the later ones."
            ctx.verifier.skipped(Check.NEXT_EXAMPLES, why)


def abridged(value: Any, limit: int) -> Any:
    """Return an even sample of about ``limit`` items of nested containers, which may be as long as the dataset."""
    if isinstance(value, np.ndarray) or (type(value) is torch.Tensor and value.layout is torch.strided):
        return sampled(value)
    if isinstance(value, (*PLAIN, np.generic)):
        return value
    if not isinstance(value, dict | list | tuple) or not limit:
        return type(value).__name__
    items = list(islice(value.values() if isinstance(value, dict) else value, 0, None, 1 + len(value) // limit))
    return [len(value), *(abridged(item, limit // (1 + len(items))) for item in items)]
