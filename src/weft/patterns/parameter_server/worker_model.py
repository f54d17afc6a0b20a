"""The model on a parameter server worker, and data loading for whichever local batch the worker is assigned."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils.data import IterableDataset

from weft.config import COMMON_PART
from weft.data.sampler import Draw
from weft.data.seeding import key_int
from weft.engine.attributes.extra_state import load_extra_state, place_extra_state
from weft.engine.checks.witness import recording_witness, verify_witness
from weft.engine.context import Context
from weft.engine.feed.data_feed import Feed, SampledFeed, Split, make_feed
from weft.engine.feed.loading.epochs import Epochs
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.model.batch_placement import place_model
from weft.engine.state.model_state import ModelState, first_names
from weft.engine.step.forward_backward import ForwardBackward, Precision
from weft.engine.step.global_batch.batch_norm import convert_batch_norms
from weft.engine.task_setup import call_data
from weft.engine.training.hook_access import warn_of_gradient
from weft.engine.training.replica import Replica
from weft.engine.update import SparseEntry, Update, multiply
from weft.errors import Incompatible, TaskError
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.parameter_server.server_connection import ServerConnection
from weft.patterns.parameter_server.tables.building import build_model, replace_in_model, split_off_tables
from weft.patterns.parameter_server.tables.pulled_rows import PulledRows
from weft.patterns.parameter_server.tables.remote_table import RemoteTable
from weft.patterns.parameter_server.tensor_layout import IndexedRows


class LocalBatchFeeds:
    """A loader that can return any local batch of any step. It keeps one data feed per local batch index.

    Only the feed of the worker's own index has loaders, because the coordinator prefers to assign that one.
    """

    def __init__(self, ctx: Context, train: Any, split: Split, own_feed: Feed) -> None:
        self.ctx = ctx
        self.train = train
        self.split = split
        self.begin = ctx.resume.step if ctx.resume else 0
        self._feeds: dict[int, Feed] = {}
        self._next: dict[int, int] = {}  # the next global batch of each feed
        self._epochs: Epochs | None = None  # shared, because all feeds read the same map-style dataset
        self._first: dict[str, Any] = {}  # the initial state of all feeds
        # One feed serves all local batches, because a task's samplers may share a generator.
        self._sampled = own_feed if isinstance(own_feed, SampledFeed) else None
        if self._sampled is not None and ctx.resume is not None:
            self._sampled.resume(ctx.resume)
        if ctx.elastic.is_joiner and ctx.resume is not None and isinstance(train, IterableDataset):
            raise Incompatible(
                "Workers cannot join a resumed run with streamed data, because a joining worker cannot read the "
                "stream position from the run's checkpoint. Resume the run with more --workers instead."
            )

    def at(self, batch: int, share: int) -> tuple[Feed, Draw]:
        if self._sampled is not None:
            return self._sampled, self._sampled.draw_at(batch, share)
        feed = self._feeds.get(share)
        if feed is None:
            feed = self._feeds[share] = self._make(share)
            self._next[share] = self.begin
        if self._next[share] > batch:
            feed.load_state_dict(self._first)
            self._load_stream(feed)
            self._next[share] = self.begin
        while True:
            draw = feed.next()
            self._next[share] += 1
            if self._next[share] > batch:
                return feed, draw

    def _make(self, share: int) -> Feed:
        train = self.train
        if self._feeds and isinstance(train, IterableDataset):  # another feed is already consuming this stream
            train, _ = call_data(self.ctx.task, self.ctx.config.seed)
        split = self.split if share == self.ctx.rank else None
        feed = make_feed(train, dataclasses.replace(self.ctx, rank=share), split=split, epochs=self._epochs)
        self._epochs = getattr(feed, "epochs", None)
        if self.ctx.resume is not None:
            feed.load_state_dict(self.ctx.resume.meta["sampler"])
            self._load_stream(feed)
        self._first = self._first or feed.state_dict()
        return feed

    def _load_stream(self, feed: Feed) -> None:
        if self.ctx.resume is not None:
            feed.load_stream_state(self.ctx.resume.parts[COMMON_PART].get("stream"))


class WorkerPasses(ForwardBackward):
    def loss(self, batch: Any) -> Tensor:
        try:
            return super().loss(batch)
        except AttributeError as error:
            if error.obj is not self.task:
                raise
            raise server_attribute_error(error, "loss") from error


def server_attribute_error(error: AttributeError, method: str) -> TaskError:
    return TaskError(
        f"{type(error.obj).__name__}.{method} needs self.{error.name}, which is not set on workers, because only "
        "servers call optimizer() and schedule(). Set it in __init__() or model(), or use --pattern allreduce."
    )


def check_no_max_norm(model: nn.Module, name: str) -> None:
    max_norm = getattr(dict(model.named_modules())[name.rpartition(".")[0]], "max_norm", None)
    if max_norm is not None:
        raise TaskError(
            f"Sparse embedding {name!r} has max_norm={max_norm}, which renormalizes rows in place on the worker. The "
            "parameter servers store those rows and would not see the change. Remove max_norm."
        )


class WorkerModelState(ModelState):
    def load(self, state: Mapping[str, Any], only_matching: bool = False) -> None:
        rest, _ = split_off_tables(state, self.worker.model, self.worker.sparse)
        super().load(rest, only_matching)


class WorkerReplica(Replica):
    """A replica whose parameters are held and updated by the servers."""

    why_buffers_fixed = "the buffers that servers hold were determined before training"
    sums_rows_in_order = True

    def __init__(self, ctx: Context, connection: ServerConnection) -> None:
        self.connection = connection
        self.tables: list[PulledRows] = []
        pattern = cast(ParameterServer, ctx.pattern)
        # Start with any valid local batch index. Each order sets the actual one.
        index = ctx.rank % pattern.workload.num_local_batches(ctx.world)
        worker_ctx = dataclasses.replace(ctx, resume=None, rank=index)
        options = pattern.step_options
        super().__init__(worker_ctx, accumulate=options.accumulate, autocast=options.autocast)
        if ctx.resume is not None:  # servers only send tensors
            saved = ctx.resume.parts[COMMON_PART].get("model", {})
            load_extra_state(self.model, place_extra_state(self.model, saved, ctx.device))
        self.feeds = LocalBatchFeeds(ctx, self.data.dataset, self.data.split, self.data.feed)
        self.global_batch_size = 0
        self._first_feed = self.data.feed  # it stays at its start
        self._resume = ctx.resume
        if ctx.resume is not None:
            self.step = ctx.resume.step
            self.epoch = ctx.resume.meta["sampler"]["epoch"]
            self.publish_progress()
            self.attributes.load(ctx.resume)
            self.hooks.load(ctx.resume)
            if ctx.rank == 0 and ctx.resume.is_stored:
                self.hooks.lost_state.verify(ctx.resume)
        self._updates = self.step  # that the task knows about

    def catch_up(self, version: int) -> None:
        """Call ``after_update`` once for each update up to ``version``, even if this worker sees only the last."""
        while self._updates < version:
            self._updates += 1
            self.step = self._updates
            self.publish_progress()
            self.hooks.after_update()
            if self.local_weight:  # this worker has also called the loss
                self.attributes.verify_hooks()

    def _applied_gradient(self, name: str) -> Tensor | None:
        warn_of_gradient(self.ctx, "only the servers have the gradient of an update")
        return self.params[name].grad

    @contextmanager
    def _showing_optimizer(self) -> Iterator[None]:
        try:
            yield
        except AttributeError as error:
            if error.obj is not self.task:
                raise
            raise server_attribute_error(error, "after_update") from error

    def on_parameters(self, version: int, is_exact: bool) -> None:
        """Record the witness of the run's final parameters, or verify that of the restored ones.

        ``is_exact`` is False if this worker holds only some of the servers' values, or approximations of them.
        """
        resume = self._resume
        self._resume = None
        self.step = version
        if resume is not None and resume.is_stored and version == resume.step:
            verify_witness(self, self._first_feed, resume if is_exact else dataclasses.replace(resume, witness=None))
        elif version == self.ctx.total_steps and is_exact:
            with recording_witness(self, self._first_feed):
                pass

    def _make_model(self) -> ModelState:
        ctx = self.ctx
        model, _ = build_model(ctx)
        for name in [p.name for p in ctx.facts.model.params if p.sparse]:
            check_no_max_norm(model, name)
            table = dict(model.named_parameters())[name]
            initial = table.data
            pulled = PulledRows(name, table, ctx, self.connection)
            replace_in_model(model, name, RemoteTable(pulled))
            pulled.keep_if_aliased(initial)
            self.tables.append(pulled)
        place_model(model, ctx.device, ctx.facts.model.casting)
        convert_batch_norms(self.task, model, ctx.facts.global_batch)
        self.split_check.measure_reference(model)
        self.set_model(model, type(self.task).__name__)
        return WorkerModelState(self, first_names(model))

    def _make_optimizer(self) -> torch.optim.Optimizer:
        # This optimizer never steps. The task's own could allocate state as large as an embedding table.
        return torch.optim.SGD(list(self.params.values()), lr=0.0)

    def _make_schedule(self) -> None:
        return None

    def _make_passes(self, precision: Precision) -> ForwardBackward:
        return WorkerPasses(self, precision)

    def local_gradients(self, batch: int, share: int) -> Update:
        """Compute the gradient contribution of local batch ``share`` of global batch ``batch``."""
        seed_everything(key_int(self.seed, "share", batch, share))
        started_at = time.perf_counter()
        feed, draw = self.feeds.at(batch, share)  # this reads the examples of a stream
        reading_s = time.perf_counter() - started_at
        self.data.assign(cast(Feed, FixedDrawFeed(feed, draw)), share)
        self.global_batch_size = draw.total
        self.step = batch
        update = self.gradients()
        self.report.data_s += reading_s
        if self.exact_weight and update.weight:  # the servers expect a mean, also if the passes found other weights
            multiply(update.tensors(), self.exact_weight / update.weight)
        return update

    def check_tables_unchanged(self) -> None:
        for table in self.tables:
            table.check_unchanged()

    def sparse_gradients(self, update: Update) -> list[list[IndexedRows]]:
        """Split the sparse gradients by shard and table."""
        result: list[list[IndexedRows]] = [[] for _ in self.connection.layouts]
        for table in self.tables:
            for shard, _, rows in table.split_gradient(cast(SparseEntry, update.entries[table.name])):
                result[shard].append(rows)
        return result


class FixedDrawFeed:
    """A data feed whose ``next`` always returns the one local batch that the worker was assigned."""

    def __init__(self, feed: Feed, draw: Draw) -> None:
        self.batch = feed.batch
        self.batches = feed.batches
        self.examples = feed.examples
        self.missing = feed.missing
        self._draw = draw
        self.companion = feed.companion

    def next(self) -> Draw:
        return self._draw
