"""A table that is filled row by row gets the values of plain PyTorch, for work that is linear in the rows."""

import sys
from types import SimpleNamespace

import pytest
import torch
from tests.support.reference import Regression
from torch import nn

import weft
from weft.engine.model import deferred_init, deferred_rows
from weft.engine.model.deferred_init import DeferredInit, why_not
from weft.engine.model.deferred_rows import RowwiseInit
from weft.patterns.model_parallel.preflight import trial_model
from weft.patterns.parameter_server.tables import preflight

pytestmark = pytest.mark.full

WIDTH = 512
ROWS = 40

#: Each of these writes one row, and needs no other row.
ROWWISE = {
    "item": lambda table, i: table.__setitem__(i, torch.randn(WIDTH)),
    "slice": lambda table, i: table.data.__setitem__((i, slice(None)), torch.rand(WIDTH, dtype=torch.float64)),
    "scalar": lambda table, i: table.data.__setitem__(i, i / 3),
    "copy": lambda table, i: table.data[i].copy_(torch.arange(WIDTH) + i),
    "normal": lambda table, i: nn.init.normal_(table[i]),
    "truncated": lambda table, i: nn.init.trunc_normal_(table[i]),
    "one_row_matrix": lambda table, i: nn.init.uniform_(table[i : i + 1]),
    "constant_out": lambda table, i: torch.full((WIDTH,), i / 3, out=table.data[i]),
    "scaled": lambda table, i: table[i].mul_(i),
}
WRITES = ROWWISE | {
    "random_out": lambda table, i: torch.randn(WIDTH, out=table.data[i]),
    "list": lambda table, i: table.__setitem__([i], torch.randn(WIDTH)),
    "like": lambda table, i: table[i].add_(torch.randn_like(table[i])),
    "around": lambda table, i: table[i].copy_(torch.normal(table[i], table[0].abs())),
    "coin": lambda table, i: table[i].copy_(torch.bernoulli(table[i].sigmoid())),
    "unit": lambda table, i: table[i].div_(table[i].norm()),
}


def filled(write, rows=ROWS, **options):
    layer = nn.Embedding(rows, WIDTH, **options)
    with torch.no_grad():
        for index in torch.randperm(rows).tolist():
            write(layer.weight, index)
    return layer


def count_lines(function):
    """Return how many lines of the recording and replaying code ``function`` executes."""
    count = 0

    def trace(frame, event, argument):
        nonlocal count
        count += 1
        return trace if frame.f_code.co_filename in (deferred_init.__file__, deferred_rows.__file__) else None

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
    return count


@pytest.mark.parametrize("name", WRITES)
def test_values_and_later_draws_equal_plain_pytorch(name, monkeypatch):
    monkeypatch.setattr(deferred_rows, "BLOCK_ELEMENTS", 7 * WIDTH)
    torch.manual_seed(0)
    expected = filled(WRITES[name]).weight
    state = torch.get_rng_state()

    torch.manual_seed(0)
    with RowwiseInit(max_whole_bytes=0 if name in ROWWISE else 1e9) as init:
        table = filled(WRITES[name]).weight
    assert table.is_meta
    assert torch.equal(init.values(table), expected)
    for start, stop in [(0, ROWS), (5, 31)]:
        assert torch.equal(init.rows(table, start, stop), expected[start:stop])
    assert torch.equal(torch.get_rng_state(), state)


def test_a_row_of_a_terabyte_table_is_sampled_without_the_others():
    with RowwiseInit(max_whole_bytes=0) as init:
        table = torch.zeros(500_000_000, WIDTH)
        table[-2].normal_(generator=torch.Generator().manual_seed(1))
    expected = torch.zeros(3, WIDTH)
    expected[1].normal_(generator=torch.Generator().manual_seed(1))
    assert torch.equal(init.rows(table, len(table) - 3, len(table)), expected)


@pytest.mark.parametrize("name", ["item", "normal", "like", "around"])
def test_work_is_linear_in_the_rows(name, monkeypatch):
    monkeypatch.setattr(deferred_rows, "BLOCK_ELEMENTS", WIDTH)

    def build(rows):
        with RowwiseInit(1e9) as init:
            table = filled(WRITES[name], rows).weight
        init.rows(table, 0, rows)

    build(ROWS)  # imports and caches
    assert count_lines(lambda: build(3 * ROWS)) < 3.1 * count_lines(lambda: build(ROWS))


def test_writes_to_a_table_add_no_work_for_other_tensors():
    def work(rows):
        with DeferredInit() as deferred:
            other = torch.ones(ROWS, WIDTH)
            filled(WRITES["item"], rows)
        return count_lines(lambda: deferred.values(other))

    assert work(3 * ROWS) < 1.2 * work(ROWS)


class Vectors(Regression):
    """Counts the writes that are recorded. A second table follows the one that is filled."""

    recorded = 0

    def __init__(self, more_rows, write=WRITES["item"]):
        self.more_rows = more_rows
        self.write = write

    def model(self):
        first = filled(self.counted_write, 5 * ROWS, sparse=True)
        return nn.ModuleList([first, nn.Embedding(self.more_rows, WIDTH, sparse=True)])

    def counted_write(self, table, index):
        with torch._C.DisableTorchFunction():
            Vectors.recorded += table.is_meta
        self.write(table, index)


@pytest.fixture
def low_limits(monkeypatch):
    monkeypatch.setattr(Vectors, "recorded", 0)
    monkeypatch.setattr(deferred_init, "MIN_COSTLY_OPERATIONS", ROWS)
    monkeypatch.setattr(preflight, "MAX_UNSLICED_BYTES", 1)
    monkeypatch.setattr(trial_model, "MAX_WHOLE_BYTES", 1)


def build_in_preflight(pattern, task):
    """Return the builder and its model, after as many attempts as the preflight would make."""
    config = SimpleNamespace(workers=2, seed=0)
    make_builder = (
        preflight.model_builder if isinstance(pattern, weft.ParameterServer) else trial_model.SplitModelBuilder
    )
    builder = make_builder(pattern, config)
    for _ in range(3):
        try:
            return builder, builder.build(task)
        except deferred_init.CannotDefer as error:
            if not builder.fall_back(error):
                raise
    raise AssertionError("The builder keeps falling back.")


@pytest.mark.usefixtures("low_limits")
@pytest.mark.parametrize("pattern", [weft.ParameterServer(), weft.Sharded()], ids=["ps", "sharded"])
@pytest.mark.parametrize(
    ("more_rows", "free_bytes", "is_deferred"),
    [
        pytest.param(ROWS, 1 << 30, False, id="fits"),
        pytest.param(ROWS, 1 << 20, True, id="no_room"),
        pytest.param(10_000, 1 << 30, True, id="larger_table_follows"),
        pytest.param(1000, 4 << 20, True, id="no_room_for_what_follows"),
    ],
)
def test_only_a_model_that_fits_is_built_in_full(pattern, more_rows, free_bytes, is_deferred, monkeypatch):
    monkeypatch.setattr(preflight, "free_bytes", lambda: free_bytes)
    monkeypatch.setattr(trial_model, "free_bytes", lambda: free_bytes)
    builder, model = build_in_preflight(pattern, Vectors(more_rows))
    assert [table.is_meta for table in model.parameters()] == [is_deferred] * 2
    if is_deferred:
        assert not builder.why_not_deferred
    else:
        assert "many small operations" in builder.why_not_deferred
        assert Vectors.recorded <= ROWS


@pytest.mark.usefixtures("low_limits")
def test_replays_for_values_that_the_loop_reads_count_as_operations():
    task = Vectors(ROWS, write=lambda table, i: table[i].div_(table[i].norm().item()))
    build_in_preflight(weft.ParameterServer(), task)
    assert Vectors.recorded < ROWS / 4


@pytest.mark.usefixtures("low_limits")
def test_a_small_split_model_is_not_recorded_to_the_end():
    task = Vectors(ROWS)
    assert "many small operations" in why_not(task.model, task.model())
    assert Vectors.recorded <= ROWS
