"""Assembly of a checkpoint from the servers' shards, in the same format as a single-process checkpoint."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import torch

from weft.config import COMMON_PART
from weft.data.seeding import key_int
from weft.engine.context import Context
from weft.engine.feed.data_feed import make_feed
from weft.engine.inspection.rng_state import host_rng_state, seed_everything
from weft.engine.model.config_changes import ConfigChanges, merged, saved_changes
from weft.patterns.parameter_server.shard import FullModel, merge_shard_states
from weft.patterns.parameter_server.tensor_layout import ShardLayout


class CheckpointBuilder:
    """A builder that merges the shard states and tracks the data position for checkpoints."""

    def __init__(self, ctx: Context, full_model: FullModel, layouts: Sequence[ShardLayout]) -> None:
        self.full_model = full_model
        self.layouts = layouts
        self.workers = ctx.world
        self.seed = ctx.config.seed
        self.feed = make_feed(full_model.train, dataclasses.replace(ctx, rank=0))
        self.position = full_model.version  # the index of the feed's next batch
        changes = ctx.facts.task.config_changes  # a server never runs the loss
        if ctx.resume is not None:
            changes = merged(changes, saved_changes(ctx.resume.meta))
            self.feed.load_state_dict(ctx.resume.meta["sampler"])
            self.feed.load_stream_state(ctx.resume.parts[COMMON_PART].get("stream"))
        self.model_meta = ConfigChanges(full_model.model, changes).meta()

    def follow(self, version: int) -> None:
        """Advance the data feed to its position after ``version`` updates."""
        while self.position < version:  # one batch at a time, because skipping far ahead in a stream is slow
            self.feed.next()
            self.position += 1

    def meta(self) -> dict[str, Any]:
        return {"sampler": self.feed.state_dict()} | self.model_meta

    def parts(self, states: Sequence[dict[str, Any]], version: int) -> dict[str, Any]:
        """Return the checkpoint after ``version`` updates. ``states`` holds the state of each shard, in order."""
        merged = merge_shard_states(self.full_model, states, self.layouts)
        run_state = {
            "host_random": self._random_states(version),
            "chain": [],
            "stream": self.feed.stream_state(),
            "exchange": {},
        }
        return {COMMON_PART: merged | run_state}

    def _random_states(self, version: int) -> list[torch.Tensor]:
        """Create an RNG state for each rank, so that other patterns can resume from this checkpoint.

        Parameter server workers have no RNG state to save, because they reseed for each local batch.
        """
        states = []
        for rank in range(self.workers):
            seed_everything(key_int(self.seed, "worker", rank, version))
            states.append(host_rng_state())
        return states
