"""Rows of a deferred table, compared with those of an ordinary initialization."""

import numpy as np
import pytest
import safetensors.torch
import torch
from torch import nn

from weft.engine.model import deferred_rows, generator_skip
from weft.engine.model.deferred_init import CannotDefer
from weft.engine.model.deferred_rows import RowwiseInit
from weft.engine.model.generator_skip import skip_draws

pytestmark = pytest.mark.full

ROWS = 9001
WIDTH = 7
RANGES = [(4000, 7003), (0, 1), (ROWS - 3, ROWS), (0, ROWS)]


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(deferred_rows, "BLOCK_ELEMENTS", 5000)
    monkeypatch.setattr(generator_skip, "MAX_DRAWN", 1500)


def edited(edit, **options):
    def make():
        table = nn.Embedding(ROWS, WIDTH, **options).weight
        with torch.no_grad():
            edit(table)
        return table

    return make


ROWWISE = {
    "padding": lambda: nn.Embedding(ROWS, WIDTH, padding_idx=4001).weight,
    "float64": lambda: nn.EmbeddingBag(ROWS, WIDTH, dtype=torch.float64).weight,
    "cast": lambda: nn.Embedding(ROWS, WIDTH).double().weight,
    "one_column": lambda: nn.Embedding(2 * ROWS, 1).weight,
    "xavier": edited(nn.init.xavier_uniform_),
    "zeros": edited(nn.init.zeros_),
    "wide_truncation": edited(lambda table: nn.init.trunc_normal_(table, std=0.02)),
    "all_but_the_first": edited(lambda table: table[1:].normal_(std=0.1)),
    "column": edited(lambda table: table[:, 2].fill_(1)),
    "known_rows": edited(lambda table: table[3990:4010].copy_(torch.rand(20, WIDTH))),
    "scaled_rows": edited(lambda table: table.data.mul_(torch.rand(ROWS, 1)).clamp_(-1, 1)),
    "like": edited(lambda table: table.add_(torch.randn_like(table))),
    "expression": lambda: (torch.rand(ROWS, WIDTH) - 0.5) / WIDTH + torch.arange(WIDTH),
    "own_generator": lambda: torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(1)),
}
WHOLE = {
    "orthogonal": edited(nn.init.orthogonal_),
    "centered": edited(lambda table: table.sub_(table.mean(0))),
    "shifted": edited(lambda table: table[:100].add_(table[100:200])),
    "transposed": lambda: torch.randn(WIDTH, ROWS).T,
}
TRUNCATED = edited(nn.init.trunc_normal_)


def record(make, max_whole_bytes):
    torch.manual_seed(5)
    with RowwiseInit(max_whole_bytes) as init:
        table = make()
    assert table.is_meta
    return init, table


def assert_equals_eager(make, max_whole_bytes):
    torch.manual_seed(5)
    expected = make()
    next_values = torch.randn(3)
    init, table = record(make, max_whole_bytes)
    for start, stop in RANGES:
        assert torch.equal(init.rows(table, start, stop), expected[start:stop])
    assert torch.equal(torch.randn(3), next_values)


@pytest.mark.parametrize("name", ROWWISE)
def test_rows_equal_an_ordinary_initialization(name):
    assert_equals_eager(ROWWISE[name], max_whole_bytes=0)


def test_rows_are_read_from_safetensors(tmp_path):
    safetensors.torch.save_file({"table": torch.randn(ROWS, WIDTH).half()}, tmp_path / "file")
    assert_equals_eager(edited(lambda table: table.copy_(safetensors.torch.load_file(tmp_path / "file")["table"])), 0)


@pytest.mark.parametrize("name", WHOLE)
def test_other_initializations_need_room_for_the_table(name):
    assert_equals_eager(WHOLE[name], max_whole_bytes=1e9)
    init, table = record(WHOLE[name], max_whole_bytes=0)
    with pytest.raises(CannotDefer, match="needs the whole table") as caught:
        init.rows(table, 0, 10)
    assert caught.value.line.startswith(__file__)


def test_a_truncated_normal_that_does_not_fit_keeps_its_distribution():
    assert_equals_eager(TRUNCATED, max_whole_bytes=1e9)
    init, table = record(TRUNCATED, max_whole_bytes=0)
    whole = init.rows(table, 0, ROWS)
    assert len(whole.unique(dim=0)) == ROWS
    assert whole.std() == pytest.approx(0.88, abs=0.01)
    assert torch.equal(init.rows(table, 4000, 7003), whole[4000:7003])


def test_a_table_of_a_terabyte_yields_its_last_rows():
    rows = 4_000_000_000
    init, table = record(lambda: nn.Embedding(rows, 64, padding_idx=-1).weight, max_whole_bytes=0)
    last = init.rows(table, rows - 500, rows)
    assert not last[-1].any()
    assert last.std() == pytest.approx(1, abs=0.02)


@pytest.mark.parametrize("count", [0, 623, 624 * 40, 50_000_017])
def test_skipping_equals_the_generator_of_numpy(count):
    reference = np.random.MT19937()
    reference.state = np.random.RandomState(7).get_state(legacy=False)
    reference.random_raw(count, output=False)
    generator = torch.Generator().manual_seed(7)
    generator.set_state(skip_draws(generator.get_state(), count))
    assert (torch.rand(700, generator=generator) * 2**24).tolist() == (reference.random_raw(700) % 2**24).tolist()
