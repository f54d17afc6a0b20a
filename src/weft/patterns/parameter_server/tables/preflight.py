"""Decides in the preflight which tables are *sliced*: built, saved and loaded in ranges of rows, never as a whole."""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch
from msgspec.structs import replace
from torch import nn
from torch.utils._pytree import tree_leaves

from weft.config import Config
from weft.engine.facts import BuildFacts, Casting, Facts, FamilyFacts
from weft.engine.model.deferred_init import RecordingBudget, describe_failure
from weft.engine.model.deferred_rows import RowwiseInit
from weft.engine.optimizers.combined_optimizer import parts_of
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE, has_hooks, is_per_element
from weft.engine.pattern import Pattern
from weft.engine.preflight.model import ModelBuilder, TooLarge, restored_on_error
from weft.engine.preflight.tried_task import TriedTask
from weft.engine.state.model_state import first_names
from weft.engine.task_setup import seed_model
from weft.errors import Incompatible, TaskError, WeftError
from weft.machine.out_of_memory import is_out_of_memory
from weft.machine.resource_limits import free_bytes
from weft.patterns.parameter_server.facts import TableFacts
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.parameter_server.tables.building import KeptView
from weft.patterns.parameter_server.tables.pulled_rows import whole_table_error
from weft.patterns.parameter_server.tables.stand_in import SERVER_REMEDY, StandIn
from weft.task import Task
from weft.user_code.patching import Patches
from weft.utils.formatting import format_bytes
from weft.utils.tracebacks import one_line

MAX_UNSLICED_BYTES = 16 << 20  # of all sparse tables together
MAX_WHOLE_SHARE = 0.5  # of a process's free memory, for a table that it needs as a whole
TRIAL_ROWS = 4096
LAYERS = (nn.Embedding, nn.EmbeddingBag)


class CannotSlice(Exception):
    """Raised when the servers need whole tables. The message says why."""


class TableModelBuilder(ModelBuilder):
    """Replaces large tables with stand-ins. Where the task needs more and memory allows, it falls back to real ones."""

    def __init__(self, seed: int, processes: int) -> None:
        self.seed = seed
        self.budget = RecordingBudget(MAX_WHOLE_SHARE * free_bytes() / processes)
        self.is_large = False
        self.table_bytes = 0
        self.max_bytes = 0
        self.why_not_deferred = ""
        self.why_not_sliced = ""
        self.read_tables: dict[str, str] = {}  # the line that reads each one as a whole
        self._init: RowwiseInit | None = None  # set until the model has its values
        self._stand_ins: list[StandIn] = []

    def build(self, task: Task) -> Any:
        if not self.is_large:
            self.max_bytes = int(MAX_WHOLE_SHARE * free_bytes())
        if not self.is_large or self.budget.eager_bytes:
            count = functools.partial(self._count, limit_bytes=self.budget.eager_bytes or MAX_UNSLICED_BYTES)
            try:
                with restored_on_error(task), counting_tables(count):
                    return task.model()
            except (TooLarge, Exception) as error:  # from_pretrained(torch.randn(...)) allocates before it is counted
                if isinstance(error, Exception) and not is_out_of_memory(error):
                    raise
            if self.budget.eager_bytes:  # recording was slow, but it is the only way
                self.budget = RecordingBudget()
                self.why_not_deferred = ""
            self.is_large = True
            seed_model(self.seed)
        if self.why_not_deferred or self.why_not_sliced:
            return task.model()
        self._init = RowwiseInit(self.max_bytes or math.inf, self.budget)
        with counting_tables(self._count):
            return self._init.try_building(task.model)

    def _count(self, nbytes: int, limit_bytes: float = math.inf) -> None:
        self.table_bytes = nbytes
        if nbytes > limit_bytes:
            raise TooLarge

    @property
    def slices_tables(self) -> bool:
        return self.is_large and not self.why_not_sliced

    def shrink(self, task: Task, model: nn.Module) -> None:
        if not self.slices_tables:
            return
        init = self._init or RowwiseInit(math.inf)
        init.check_unshared(model)
        self._stand_ins = []
        for name, table in sparse_tables(model).items():
            rows = len(table) if name in self.read_tables else min(len(table), TRIAL_ROWS)
            self._stand_ins.append(StandIn.convert(name, table, init.rows(table, 0, rows), task))
        init.materialize_model(model)
        init.check_complete()
        self._init = None

    def build_facts(self, task: Task, model: nn.Module, casting: Casting) -> BuildFacts:
        if not self.slices_tables:
            return BuildFacts()
        return BuildFacts(why_not_deferred=self.why_not_deferred, sliced_tables=list(sparse_tables(model)))

    def family_facts(self) -> list[FamilyFacts]:
        if not self.slices_tables:
            return [TableFacts(why_not_sliced=self.why_not_sliced)]
        return [TableFacts(read_tables=self.read_tables, max_table_bytes=self.max_bytes)]

    def fall_back(self, error: Exception) -> bool:
        stand_ins = self._stand_ins
        self._stand_ins = []
        for table in stand_ins:
            if table.server_use:
                self.why_not_sliced = table.server_use
                self._require_room(table.server_use, SERVER_REMEDY)
                return True
            if table.read_at is not None:
                nbytes = table.nbytes // TRIAL_ROWS * table.full_rows
                if 0 < self.max_bytes < nbytes:
                    raise whole_table_error(table.table_name, table.read_at, nbytes, self.max_bytes) from None
                self.read_tables[table.table_name] = table.read_at
                return True

        if isinstance(error, KeptView):
            self.why_not_sliced = error.message
            self._require_room(error.message, "Compute that tensor where it is used.")
            return True
        if is_out_of_memory(error) or (
            isinstance(error, WeftError) and not (stand_ins and isinstance(error, TaskError))
        ):
            return False
        if self._init is not None:
            self.why_not_deferred = describe_failure(error, "")
            remedy = "Initialize them with torch.nn.init or elementwise operations, or load them from safetensors."
            self._require_room(self.why_not_deferred, remedy)
            return True
        if isinstance(error, CannotSlice):
            self.why_not_sliced = str(error)
            self._require_room(str(error), "Use torch's Adagrad, SparseAdam, or SGD without momentum.")
            return True
        if not stand_ins:
            return False
        error.add_note(f"The preflight built only the first {TRIAL_ROWS:,} rows of each large sparse table.")
        self.why_not_sliced = f"the task fails with fewer rows: {one_line(error)}"
        return not 0 < self.max_bytes < self.table_bytes

    def _require_room(self, why: str, remedy: str) -> None:
        if 0 < self.max_bytes < self.table_bytes:
            raise Incompatible(
                f"The sparse tables would have to be built in full ({why}). They take at least "
                f"{format_bytes(self.table_bytes)}, but a process has room for {format_bytes(self.max_bytes)}. {remedy}"
            )

    def clean_up(self) -> None:
        super().clean_up()
        if self._init is not None:
            self._init.materialize_leftovers()
            self._init = None


def model_builder(pattern: ParameterServer, config: Config) -> ModelBuilder:
    return TableModelBuilder(config.seed, processes=config.workers + pattern.servers)


def learn(pattern: Pattern, tried: TriedTask, facts: Facts) -> Facts:
    """Confirm that the tables can be sliced, and correct the facts that were measured on stand-ins."""
    tables = {name: p for name, p in tried.model.named_parameters() if isinstance(p, StandIn)}
    for table in tables.values():
        table.check_sufficient()  # the task may have caught the error
    model = facts.model
    stand_ins = {name: table for name, table in tables.items() if table.is_partial}
    params = [replace(p, sparse=p.sparse or p.name in stand_ins) for p in model.params]  # a batch may not use them all
    sliced = [p.name for p in params if p.sparse and p.name in model.build.sliced_tables]
    if sliced:
        check_rowwise(tried.optimizer)

    state_bytes = facts.optimizer.state_bytes
    for table in stand_ins.values():
        state = tried.optimizer.state.get(table, {})
        row_bytes = sum(value[0].nbytes for key, value in state.items() if is_per_element(key, value))
        state_bytes += row_bytes * (table.full_rows - TRIAL_ROWS)
    names = first_names(tried.model)
    initial_values = {name: each for name, each in model.initial_values.items() if names.get(name) not in stand_ins}
    model = replace(
        model, params=params, initial_values=initial_values, build=replace(model.build, sliced_tables=sliced)
    )
    facts = replace(facts, model=model, optimizer=replace(facts.optimizer, state_bytes=state_bytes))
    spread = [p.name for p in params if p.sparse and p.trainable]
    return facts.with_family(replace(TableFacts.of(facts), spread_tables=spread))


def check_rowwise(optimizer: torch.optim.Optimizer) -> None:
    for part in parts_of(optimizer):
        name = type(part).__name__
        if type(part) not in (*ELEMENTWISE, torch.optim.SparseAdam):
            raise CannotSlice(f"{name} is not known to update each row independently")
        if has_hooks(part):
            raise CannotSlice(f"{name} has hooks")
    if any(getattr(value, "is_sparse", False) for value in tree_leaves(list(optimizer.state.values()))):
        raise CannotSlice("SGD's momentum updates every row that was ever used")


def sparse_tables(model: nn.Module) -> dict[str, nn.Parameter]:
    layers = [module for module in model.modules() if isinstance(module, LAYERS) and module.sparse]
    weights = {id(layer._parameters.get("weight")) for layer in layers}
    return {name: p for name, p in model.named_parameters() if id(p) in weights and p.requires_grad}


@contextlib.contextmanager
def counting_tables(report: Callable[[int], None]) -> Iterator[None]:
    """Call ``report`` with the bytes of all sparse tables so far, before this thread allocates each one."""
    thread = threading.get_ident()
    total = 0

    def count(constructor: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        nonlocal total
        given = inspect.signature(constructor).bind(*args, **kwargs).arguments
        if given.get("sparse") and threading.get_ident() == thread:
            dtype = given.get("dtype") or torch.get_default_dtype()
            total += int(given["num_embeddings"]) * int(given["embedding_dim"]) * dtype.itemsize
            report(total)
        constructor(*args, **kwargs)

    with Patches() as patches:
        for layer in LAYERS:
            patches.around(layer, "__init__", count)
        yield
