"""The chaos test of a script, which runs twice under `weft launch --recover`."""

from __future__ import annotations

import dataclasses
import math
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import msgspec

from weft.clusters.interrupts import Interrupts
from weft.errors import ConfigError, Interrupted, WeftError
from weft.plan import Plan
from weft.scripts.launch.launcher import check_script
from weft.scripts.launch.supervisor import open_session
from weft.scripts.launch.trials import HOW_TO_LOG, run_trial
from weft.scripts.metrics import main_metric
from weft.scripts.request import has_settings
from weft.scripts.spec import ScriptSpec
from weft.storage.run_folder import RunFolder
from weft.tools.chaos.injector import DISTURBED, HANG_MARGIN_S, TWIN, Injector, Stopwatch, make_schedule
from weft.tools.chaos.results import ChaosResult, Guarantee

SCRIPT_FAULTS = ("kill", "freeze")
SAVES_PER_FAULT = 3
PARAMETERS = "final.safetensors"


class ScriptInjector(Injector):
    def on_plan(self, plan: Plan) -> None:
        """Keep the twin's number of steps, because a script's plan has none."""


def disturb_script(
    spec: ScriptSpec,
    kinds: Sequence[str],
    count: int,
    seed: int,
    folder: Path,
    on_progress: Callable[[str, float], None],
) -> ChaosResult:
    """Run a script once undisturbed (the twin) and once with faults, and compare the results.

    Args:
        kinds: The kinds of fault to inject, from ``SCRIPT_FAULTS``.
        count: The total number of faults.
        seed: The seed of the fault schedule.
        folder: The parent of the two run folders.
    """
    if others := [kind for kind in kinds if kind not in SCRIPT_FAULTS]:
        raise ConfigError(f"The fault {others[0]!r} applies only to tasks. For a script, use kill or freeze.")
    is_exact = not has_settings(check_script(spec))
    interrupts = Interrupts()

    with interrupts, open_session(spec, runs_trials=True) as session:

        def train(name: str, save_every: int, observer: Stopwatch) -> dict[str, float]:
            """Run the script, and return its last metrics and its number of steps."""
            on_progress(name, 0.0)
            file = str((folder / name / PARAMETERS).absolute())
            trial_spec = msgspec.structs.replace(spec, save_every=save_every, parameters_file=file)
            log = run_trial(trial_spec, folder / name, session, observer, interrupts)
            assert log.result is not None
            return log.logged | {"steps": log.result.steps, "seconds": log.result.seconds}

        clock = Stopwatch()
        twin = train(TWIN, sys.maxsize, clock)
        metric = main_metric(twin)
        steps = int(twin["steps"])
        if not (is_exact or metric):
            raise ConfigError(f"This pattern is tested by its final metric, but the script reports none. {HOW_TO_LOG}")
        schedule = make_schedule(kinds, count, seed, steps)
        disturbed = RunFolder(folder / DISTURBED)
        timeout_s = 2 * twin["seconds"] + HANG_MARGIN_S
        say = partial(on_progress, DISTURBED)
        injector = ScriptInjector(schedule, session, disturbed.events, clock.training_s / steps, timeout_s, say)
        injector.steps = steps
        run = None
        failure = ""
        try:
            run = train(DISTURBED, spec.save_every or max(1, steps // (SAVES_PER_FAULT * count)), injector)
        except WeftError as error:
            if isinstance(error, Interrupted) or not injector.records:
                raise
            failure = error.message

    guarantee: Guarantee = "exact" if is_exact else "metric"
    twin_value = twin.get(metric, math.nan)
    result = injector.result(count, steps, failure, guarantee, metric or "loss", twin_value, str(folder / TWIN))
    if run is None:
        return result
    return dataclasses.replace(
        result,
        goodput=injector.goodput(clock),
        difference=largest_difference(folder / TWIN / PARAMETERS, disturbed.path / PARAMETERS),
        value=run.get(metric, math.nan),
    )


def largest_difference(first: Path, second: Path) -> float:
    import torch
    from safetensors import safe_open

    with safe_open(first, "pt") as ours, safe_open(second, "pt") as theirs:
        pairs = ((ours.get_tensor(name).double(), theirs.get_tensor(name).double()) for name in ours.keys())  # noqa: SIM118
        largest = [(a - b).where(a != b, 0.0).abs().max() for a, b in pairs if a.numel()]
    return float(torch.stack(largest).max())
