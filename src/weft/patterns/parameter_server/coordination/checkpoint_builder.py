"""The checkpoint of a run with servers, which is the one that a single process would write."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import torch

from weft.config import FIRST_PART
from weft.data.seeding import key_int
from weft.patterns.context import Context
from weft.patterns.parameter_server.shard import Built, whole_state
from weft.patterns.parameter_server.tensor_layout import Flat
from weft.patterns.training.data_feed import make_feed
from weft.patterns.training.rng_state import host_state, seed_everything


class CheckpointBuilder:
    """Puts the shards' states together, and follows the run through the data, whose position is saved, too."""

    def __init__(self, ctx: Context, built: Built, flats: Sequence[Flat]) -> None:
        self.built, self.flats = built, flats
        self.workers, self.seed = ctx.world, ctx.config.seed
        self.feed = make_feed(built.train, dataclasses.replace(ctx, rank=0))
        self.position = built.version  # the next batch that the feed draws
        if ctx.resume is not None:
            self.feed.load_state_dict(ctx.resume.meta["sampler"])
            self.feed.load_stream_state(ctx.resume.parts[FIRST_PART].get("stream"))

    def follow(self, version: int) -> None:
        """Go on in the data to where the run is after ``version`` updates."""
        while self.position < version:  # batch by batch: of a stream all at once would take long
            self.feed.next()
            self.position += 1

    def meta(self) -> dict[str, Any]:
        return {"sampler": self.feed.state_dict()}

    def parts(self, states: Sequence[dict[str, Any]], version: int) -> dict[str, Any]:
        """The checkpoint after ``version`` updates. ``states``: of all shards, in order."""
        whole = whole_state(self.built, states, self.flats)
        own = {
            "host_random": self._random_states(version),
            "chain": [],
            "stream": self.feed.stream_state(),
            "exchange": {},
        }
        return {FIRST_PART: whole | own}

    def _random_states(self, version: int) -> list[torch.Tensor]:
        """For a pattern whose ranks keep such: each its own. Here they follow from the share."""
        states = []
        for rank in range(self.workers):
            seed_everything(key_int(self.seed, "worker", rank, version))
            states.append(host_state())
        return states
