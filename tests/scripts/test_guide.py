"""The three scripts of docs/attach.md: the page shows all that has changed in them, and they train as before."""

from __future__ import annotations

import difflib
import re
from functools import partial
from pathlib import Path

import pytest
import torch
from tests.support.reference import distance
from tests.support.scripts.guide import ROOT, SHORT, path_of, trained
from tests.support.scripts.script_workers import on_workers


@pytest.mark.parametrize(("number", "name"), list(enumerate(SHORT)))
def test_the_page_shows_all_changes(number: int, name: str) -> None:
    before, after = ([*filter(None, path_of(name, when).read_text().splitlines())] for when in ("before", "after"))
    changed = [line for line in list(difflib.unified_diff(before, after))[2:] if line[0] in "+-"]
    shown = re.findall(r"```diff\n(.*?)```", (ROOT / "docs" / "attach.md").read_text(), re.DOTALL)[number].splitlines()
    assert [line for line in shown if line[0] in "+-"] == changed
    assert all(sum(line[0] == sign for line in changed) <= 7 for sign in "+-")


@pytest.mark.multiprocess
@pytest.mark.parametrize("name", SHORT)
def test_trains_as_before(tmp_path: Path, name: str) -> None:
    import sklearn.datasets  # noqa: F401  (once, for all that are forked)

    ((truth, figure),) = on_workers(partial(trained, name, "before", SHORT[name]), tmp_path / "before", 1)
    for pattern in ("allreduce", "sharded", "localsgd every=2"):
        found, printed = on_workers(partial(trained, name, "after", SHORT[name]), tmp_path / pattern, 2, pattern)[0]
        is_exact = pattern in ("allreduce", "sharded")
        assert (distance(found, truth) < 1e-9) == is_exact
        assert printed == pytest.approx(figure, rel=1e-9 if is_exact else 0.15)


@pytest.mark.multiprocess
def test_mixed_precision(tmp_path: Path) -> None:
    script = partial(trained, "gpt", arguments="--steps 10", dtype=torch.float32)
    ((_, loss),) = on_workers(partial(script, "before"), tmp_path / "before", 1)
    for pattern in ("allreduce", "sharded"):
        assert on_workers(partial(script, "after"), tmp_path / pattern, 2, pattern)[0][1] == pytest.approx(
            loss, rel=0.01
        )
