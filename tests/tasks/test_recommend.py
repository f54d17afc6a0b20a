from __future__ import annotations

import math
import sysconfig
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples

import weft
from weft.errors import ConfigError, TaskError, UnknownName
from weft.finished_run.difference import final_parameters
from weft.tasks.recommend import MIN_FILES, MIN_NAMES, Recommend, called, read_calls, read_table, recall, split

# -- data


def test_called_returns_the_names_of_called_functions() -> None:
    source = b"""
from os import open as opened
@decorated(1)
def defined(x=default()):
    '''in_text()'''
    self.write(f"{shown(x)}", *[nested(y) for y in a.b.c(d())])
    table[key](not_a_name)
    return lambda: later()
class Mine(Base, metaclass=made()): named
"""
    truth = {"decorated", "default", "write", "shown", "nested", "c", "d", "later", "made"}
    assert called(source) == truth


def test_excluded_folders_and_unparsable_files_are_skipped(tmp_path: Path) -> None:
    for place in ("b.py", "a/c.py", "a/test/no.py", "site-packages/no.py", "encodings/no.py"):
        path = tmp_path / place
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("print(len('\\d'))")
    (tmp_path / "old.py").write_text("print 'two'")
    (tmp_path / "odd.py").write_bytes(b"# coding: no-such-code\nf()")
    (tmp_path / "text.txt").write_text("f()")
    assert read_calls(tmp_path) == {"a/c.py": {"print", "len"}, "b.py": {"print", "len"}}
    assert list(read_calls(tmp_path)) == ["a/c.py", "b.py"]
    with pytest.raises(
        TaskError, match=r"too little source code.*5 or more files call it.* standard library is installed as .py files"
    ):
        read_table(tmp_path)


CALLS = st.dictionaries(
    st.text("abcdef", min_size=1, max_size=3), st.sets(st.sampled_from("klmnopqrst")), min_size=1, max_size=30
)


@pytest.mark.full
@few_examples
@given(CALLS)
def test_the_split_puts_each_eligible_call_in_exactly_one_set(calls: dict[str, set[str]]) -> None:
    table = split(calls)
    names = sorted(n for n in "klmnopqrst" if sum(n in own for own in calls.values()) >= MIN_FILES)
    assert table.names == names
    assert table.files == [f for f, own in calls.items() if len(own & set(names)) >= MIN_NAMES]
    for file, known, held in zip(table.files, table.known, table.held, strict=True):
        parts = [{n for n, is_in in zip(names, row.tolist(), strict=True) if is_in} for row in (known, held)]
        assert parts[0] | parts[1] == calls[file] & set(names)
        assert not parts[0] & parts[1]
        assert len(parts[1]) == round(0.2 * len(calls[file] & set(names))) > 0
    assert table.pairs.tolist() == table.known.nonzero().tolist()


def test_other_files_do_not_change_what_is_held_out() -> None:
    names = [f"name{k}" for k in range(20)]
    calls = {f"file{k}": set(names) for k in range(6)}
    few, many = split(calls), split({"another": set(names[:9]), **calls})
    assert many.files[1:] == few.files
    assert torch.equal(many.held[1:], few.held)
    assert len({tuple(row.tolist()) for row in few.held}) > 1  # each file has its own split


@pytest.mark.full
def test_the_standard_library_gives_a_large_sparse_table() -> None:
    table = read_table(Path(sysconfig.get_path("stdlib")))
    assert len(table.files) > 300
    assert len(table.names) > 300
    assert {"len", "isinstance", "append", "join"} <= set(table.names)
    sparsity = table.known.double().mean()
    assert 0.01 < sparsity < 0.1


# -- scores


@few_examples
@given(st.integers(0, 1000), st.integers(3, 40))
def test_recall_at_10_matches_brute_force(seed: int, num: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    scores = torch.rand(4, num, generator=generator)
    held = torch.rand(4, num, generator=generator) < 0.3
    held[:, 0] = True
    truth = []
    for row, wanted in zip(scores.tolist(), held.tolist(), strict=True):
        best = sorted(range(num), key=lambda k: -row[k])[:10]
        truth.append(sum(wanted[k] for k in best) / sum(wanted))
    assert recall(scores, held).tolist() == pytest.approx(truth)


@pytest.mark.full
def test_baseline_is_the_recall_of_the_most_called_names() -> None:
    table = Recommend().table()
    count = table.known.sum(0).tolist()
    found = []
    for known, held in zip(table.known, table.held, strict=True):
        unknown = (~known).nonzero().flatten().tolist()
        tenth = sorted((count[k] for k in unknown), reverse=True)[9]
        sure = sum(bool(held[k]) for k in unknown if count[k] > tenth)
        tied = [k for k in unknown if count[k] == tenth]
        places = 10 - sum(count[k] > tenth for k in unknown)
        found.append((sure + sum(bool(held[k]) for k in tied) * places / len(tied)) / held.sum().item())
    popular, most = Recommend().notes().values()
    assert popular == pytest.approx(sum(found) / len(found), abs=0.01)  # the order of ties is unspecified
    assert 0.1 < popular < 0.3
    assert 0.9 < most <= 1


@pytest.mark.usefixtures("small_library")
def test_loss_without_sampling_is_cross_entropy_plus_l2_penalty() -> None:
    task = Recommend(negatives=0, decay=0.3)
    torch.manual_seed(0)
    model = task.model().double()
    files, names = (c[:40] for c in task.data()[0].tensors)
    scores = model.file.weight[files] @ model.name.weight.T + model.bias.weight[:, 0]
    lengths = model.file.weight[files].square().sum() + model.name.weight[names].square().sum()
    truth = F.cross_entropy(scores, names) + 0.3 * lengths / 40
    assert task.loss(model, [files, names]).item() == pytest.approx(truth.item(), rel=1e-12)


@pytest.mark.full
def test_sampled_softmax_approximates_the_full_softmax() -> None:
    torch.manual_seed(0)
    model = Recommend().model()
    batch = [c[:40] for c in Recommend().data()[0].tensors]
    with torch.no_grad():
        drawn = Recommend(negatives=200_000).loss(model, batch).item()
        assert drawn == pytest.approx(Recommend(negatives=0).loss(model, batch).item(), rel=3e-3)


@pytest.mark.usefixtures("small_library")
def test_only_touched_rows_get_a_gradient() -> None:
    task = Recommend(negatives=20)
    model = task.model()
    files, names = (c[:30] for c in task.data()[0].tensors)
    torch.manual_seed(5)
    drawn = torch.randint(len(task.table().names), (20,))
    torch.manual_seed(5)
    task.loss(model, [files, names]).backward()
    touched = {"file": files, "name": torch.cat([names, drawn]), "bias": torch.cat([names, drawn])}
    for name, rows in touched.items():
        grad = model.get_submodule(name).weight.grad
        assert grad.is_sparse
        assert grad.coalesce().indices()[0].tolist() == sorted(set(rows.tolist()))


# -- training


@pytest.mark.full
@pytest.mark.usefixtures("one_thread")
def test_recall_is_nearly_twice_the_popularity_baseline(tmp_path: Path) -> None:
    """Uses the default settings. The run reports its final model's metrics, however many workers evaluate it."""
    task = Recommend()
    result = weft.run(task, workers=1, cluster="inprocess", run_dir=tmp_path / "run")
    popular, _ = task.notes().values()
    assert result.metrics["recall@10"] > 1.75 * popular
    assert (
        result.metrics["recall@10"] > 0.36
    )  # 0.38 to 0.41 with the standard library of Python 3.11, and slightly less with other versions
    model = task.model()
    model.load_state_dict(final_parameters(tmp_path / "run"))
    with torch.no_grad():
        scores = model.file.weight @ model.name.weight.T + model.bias.weight[:, 0]
        table = task.table()
        scores = scores.masked_fill(table.known, -math.inf)
        truth = recall(scores, table.held).mean().item()
        nats = -(scores.log_softmax(1).where(table.held, 0.0).sum(1) / table.held.sum(1)).mean().item()
    assert result.metrics["recall@10"] == pytest.approx(truth, abs=1e-3)
    assert result.loss == pytest.approx(nats, rel=1e-5)


@pytest.mark.usefixtures("small_library")
def test_a_file_is_a_client() -> None:
    task = Recommend()
    assert [task.client_of(k) for k in (0, 1, 100)] == [int(task.data()[0][k][0]) for k in (0, 1, 100)]


def test_impossible_options_are_refused() -> None:
    for options in ({"negatives": -1}, {"decay": math.nan}, {"lr": -0.1}, {"lr": math.inf}):
        with pytest.raises(ConfigError, match="is invalid. Use a positive number, or 0"):
            Recommend(**options)
    with pytest.raises(UnknownName, match=r"'sdg'.*Did you mean 'sgd'"):
        Recommend(rule="sdg")  # type: ignore[arg-type]
