"""Plays a case, and judges it with every oracle that applies."""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from unittest import mock

from tests.generated import oracles
from tests.generated.cases import BY_NAME, Case
from tests.generated.data import write_files
from tests.generated.metrics import PlainMetrics
from tests.generated.models import STEPS
from tests.generated.runs import Run, Setup, Weights
from tests.support import gpus

import weft
from weft.errors import DataError, LostState
from weft.storage.run_folder import RunFolder

TALLY = BY_NAME["tally"]
ALLREDUCE = BY_NAME["allreduce"]
REJECTIONS = (weft.ConfigError, weft.TaskError, DataError)
#: Correct advice, which any case may get because it splits a tiny model.
TOO_SMALL = "Splitting saves almost no memory"
#: What every worker needs, besides the modules that entries name.
IMPORTS = (
    "tests.generated.task",
    "tests.generated.layouts",
    "torch.distributed.fsdp",
    "torch.distributed.pipelining",
    "weft.patterns.model_parallel.preflight.learn",
)


def stages_of(run_dir: Path) -> object:
    """Return a pipeline's schedule and boundaries. They follow measured times, and determine the order of sums."""
    measured = RunFolder.open(run_dir).config().measured
    choice = measured and measured.pipeline
    return choice and (choice.schedule, choice.items)


def tallied(setup: Setup) -> Setup:
    """Return the same layout with the tally model, and without anything that would distort its counts."""
    return replace(
        setup,
        model=TALLY,
        options={name: setup.options[name] for name in ("folder", "chain")},
        pattern=ALLREDUCE if setup.pattern.error else setup.pattern,
        step_options={},
        loaders=0,
    )


class Judge:
    """Judges cases in ``folder``. It keeps the runs that several cases need."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.files = folder / "data"
        self.files.mkdir()
        write_files(self.files)
        self._parents: dict[str, weft.RunResult] = {}
        self._batches: dict[str, list[oracles.Batch]] = {}

    def judge(self, case: Case, keep: bool = False) -> list[str]:
        """Return the oracles that the case has passed, ["rejected"] or ["flagged"]. Raise if it fails."""
        folder = Path(tempfile.mkdtemp(prefix="case-", dir=self.folder))
        try:
            with on_gpus(case.gpus) if case.gpus else nullcontext():
                return self._judge(case, folder)
        except LostState as error:
            if not (case["model"].fault and re.search(case["model"].fault, error.message)):
                raise
            return ["flagged"]
        except REJECTIONS as error:
            if not any(re.search(text, error.message) for text in case.declared("rejected")):
                raise
            return ["rejected"]
        finally:
            if not keep:
                shutil.rmtree(folder)

    def _judge(self, case: Case, folder: Path) -> list[str]:
        setup = self._setup(case)
        later = case["history"].change(setup)
        step = case["moment"].value
        run = Run(folder / "run", setup, later, self._parent(setup))
        case["history"].play(run, step)
        weights = run.weights()
        if setup.model.fault and any(re.search(setup.model.fault, warning) for warning in run.warnings):
            return ["flagged"]

        passed = []
        is_exact = setup.pattern.is_exact and later.pattern.is_exact
        if is_exact and setup.model is TALLY:
            oracles.check_examples(oracles.read_tally(weights, run.first_weights()), setup)
            passed.append("tally")
        if is_exact and not setup.model.is_random:
            passed += self._compare_with_plain_loop(run, weights, step, folder)
        is_disturbed = case["history"].name != "none" or setup.loaders != 0
        is_disturbed &= case["history"].name != "switch"  # which changes the rounding
        if not passed or (is_disturbed and later == setup):
            expected = self._twin(run, step)
            has_same_order = stages_of(run.folder) == stages_of(folder / "twin")
            has_same_order &= case["history"].name != "join"  # a new group averages its models, which rounds them
            rounding = setup.model.error or oracles.EQUAL
            oracles.check_equal("the twin", weights, expected, tolerance=0.0 if has_same_order else rounding)
            passed.append("twin")

        flagged = [*case.declared("flagged"), TOO_SMALL]
        for warning in run.warnings:
            assert any(re.search(text, warning) for text in flagged), f"Unexpected warning: {warning}"
        return passed

    def _compare_with_plain_loop(self, run: Run, weights: Weights, step: int, folder: Path) -> list[str]:
        setup = run.setup
        batches = self._global_batches(setup, run.later, step, folder)
        legs = [(setup.task(), batches[:step]), (run.later.task(), batches[step:])]
        metrics = PlainMetrics([task for task, _ in legs])
        expected = oracles.train_plainly(legs, run.first_weights(), setup.step_options)
        if setup.error:
            oracles.check_close(weights, expected, run.first_weights(), setup.error)
            return ["bounded error"]
        oracles.check_equal("a plain loop", weights, expected, oracles.EQUAL)
        return ["plain loop", *metrics.check(run.result.history(), setup.batch), *metrics.check_tokens(run.result)]

    def _setup(self, case: Case) -> Setup:
        options = {"folder": str(self.files), "chain": " ".join(each.name for each in case.chain)}
        options |= case["optimizer"].value
        if case["pattern"].needs_plain_sgd:
            options["momentum"] = 0.0
        return Setup(
            model=case["model"],
            source=case["source"],
            options=options,
            partition=case["partition"].value,
            pattern=case["pattern"],
            workers=case["workers"].value,
            microbatches=case["accumulation"].value,
            grouping=case["grouping"].value,
            loaders=case["loaders"].value,
            metrics=case["metrics"],
            step_options=case["clipping"].value | case["precision"].value | case["recomputation"].value,
            needs_gpus=case.gpus > 0,
            seed=case["model"].seed,
        )

    def _parent(self, setup: Setup) -> weft.RunResult | None:
        model = setup.model
        if model.has_parent and model.name not in self._parents:
            plain = self._setup(Case.parse(f"{model.parent or model.name},workers1"))
            self._parents[model.name] = Run(self.folder / model.name, plain, plain).start()
        return self._parents.get(model.name)

    def _twin(self, run: Run, step: int) -> Weights:
        """Train without loaders and disturbances. If the history changes the run, stop once more instead."""
        twin = run.sibling("twin", loaders=0)
        if run.result.fitted and run.restart_steps != [STEPS]:  # the same change, made by the user
            twin.start(stop_at=run.restart_steps[0])
            twin.resume(**run.result.fitted)
            return twin.weights()
        if run.later == run.setup:
            twin.start()
            return twin.weights()
        twin.start(stop_at=step)
        if step + 2 < STEPS:
            twin.resume(stop_at=step + 2)
        twin.resume()
        return twin.weights()

    def _global_batches(self, setup: Setup, later: Setup, step: int, folder: Path) -> list[oracles.Batch]:
        """Return the batches for the plain loop.

        Where Weft chooses the order of the examples, the tally model records it in the simplest run that must have the
        same order. That record is first checked against a plain pass over the data.
        """
        if "sampler" in setup.source.tags:
            return oracles.sample_plainly(setup)
        if setup.source.is_repeatable and setup.partition != "shards":
            return oracles.in_batches(oracles.read_plainly(setup, seed=0), setup.batch)

        simple = replace(tallied(setup), workers=1, microbatches=1, grouping=None)
        if not setup.pattern.has_rounds:
            simple = replace(simple, pattern=ALLREDUCE)
        simple_later = simple
        if setup.source.depends_on_readers or setup.partition == "shards":
            simple_later = replace(simple, workers=later.readers)
            simple = replace(simple, workers=setup.readers)
        if setup.source.name == "own_generator":
            # Each worker has its own generator, from which filler batches draw too, so record the same layout.
            simple = tallied(setup)
            simple_later = replace(tallied(later), options=simple.options)
        if simple == simple_later:
            step = 0

        key = repr((simple, simple_later, step))
        if key not in self._batches:
            run = Run(folder / "order", simple, simple_later)
            run.start(stop_at=step)
            if step:
                run.resume()
            batches = oracles.read_tally(run.weights(), run.first_weights())
            oracles.check_examples(batches, simple)
            self._batches[key] = batches
        return self._batches[key]


@contextmanager
def on_gpus(count: int) -> Iterator[None]:
    """Give the runs a fork server that sees GPUs. It imports no model's library, because some of them start CUDA."""
    with mock.patch.dict(os.environ, gpus.environment(count)), weft.warm(IMPORTS):
        yield


@contextmanager
def judging(folder: Path, cases: Iterable[Case]) -> Iterator[Judge]:
    """Return a judge whose workers have imported what ``cases`` need, and split tiny models like large ones."""
    with (
        weft.warm(imports_of(cases)),
        mock.patch("weft.driver.request.GRAIN_BYTES", 0),
        mock.patch("weft.clusters.local.surroundings", dict),  # a library that sets a variable needs no new fork server
    ):
        yield Judge(folder)


def imports_of(cases: Iterable[Case]) -> list[str]:
    return sorted(set(IMPORTS).union(*(case.imports for case in cases)))
