"""The list of histories: what happens to a run between its first and its last step."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

import torch
from tests.generated.entries import Entry, Setting
from tests.generated.layouts import PATTERNS
from tests.generated.models import MODELS
from tests.generated.runs import Run, Setup
from tests.support.machines.measured_steps import forced_switch
from tests.support.upgrades import store_as_format_1

import weft
from weft.finished_run.checkpoint_pruning import prune_run
from weft.job.layouts import ONE_HOST
from weft.testing import delay, kill, out_of_memory
from weft.utils.run_origin import Launch


def undisturbed(run: Run, step: int) -> None:
    run.start()


def killed(run: Run, step: int) -> None:
    # A kill in the next step could hit an exchange that is still part of the save.
    run.start(faults=[kill(rank=run.setup.last_rank, step=step + 2)], restarts=1, save_every=step)
    assert run.event_kinds & {"failed", "left"}, "No worker was killed."
    assert 0 not in run.restart_steps, "The run started over, so it restored nothing."


def exhausted(run: Run, step: int) -> None:
    last = run.setup.last_rank
    faults = [out_of_memory(rank=last, step=step + 2)]
    if "ps" in run.setup.pattern.words:  # the other workers would train on, and might reach a later save
        faults += [delay(rank, seconds=5, step=step + 2) for rank in range(last)]
    result = run.start(faults=faults, save_every=step)
    changes = [text for text in run.warnings if "The run now uses" in text]
    assert len(changes) == 1 + ("ruled out: At step" in changes[-1]), "Only a rejected division needs a second change."
    run.warnings[:] = [text for text in run.warnings if text not in changes]
    assert result.fitted, "The result does not name the new settings."
    assert run.restart_steps == [step] * len(changes), f"The run restarted from {run.restart_steps}."


def stopped(run: Run, step: int) -> None:
    run.start(stop_at=step)
    run.resume()


def upgraded(run: Run, step: int) -> None:
    run.start(stop_at=step)
    store_as_format_1(run.folder)
    with mock.patch("weft.storage.migrations._upgrade_pipeline"):  # it would replace the judge's grain of 0
        run.resume()


def switched(run: Run, step: int) -> None:
    with forced_switch(step, lambda option: True, speeds=[1.0, 0.3, 0.3][: run.setup.workers]) as proposed:
        result = run.start()
    steps = [switch["step"] for switch in result.layout["switches"]]
    if not proposed and result.layout["name"] == ONE_HOST:  # an idle host returns only on a resume
        return
    is_explained = not proposed or "advice" in run.event_kinds  # the task allows no other plan
    assert steps[:1] == [step] or (is_explained and run.setup.model.name != "plain"), f"It switched at {steps}."


def requeued(run: Run, step: int) -> None:
    with mock.patch("weft.driver.launch.this_launch", return_value=Launch(rendezvous="job")):
        run.start(stop_at=step)
        result = run.start(save_every=step)
        assert result.resumed_at == step, "The job did not continue its run."
        assert run.start(save_every=step).seconds == result.seconds, "The job did not get its result."
    (notice,) = [text for text in run.warnings if "had already finished" in text]
    run.warnings.remove(notice)


def extended(run: Run, step: int) -> None:
    finished = run.start(steps=step, save_every=2, keep=1).model().state_dict()
    run.resume()
    run.assert_checkpoint(step, finished)


def branched(run: Run, step: int) -> None:
    run.parent = run.sibling("parent").start(steps=2)
    stopped(run, step)


def pruned(run: Run, step: int) -> None:
    run.start(stop_at=step, save_every=2)
    notes = run.folder / "checkpoints" / "notes.txt"
    notes.write_text("A user's own file.")
    assert prune_run(str(run.folder), keep=1, dry_run=False, warn=run.warnings.append), "Nothing was pruned."
    run.resume()
    assert notes.exists(), "A user's own file was deleted."


def copied(run: Run, step: int) -> None:
    copy = run.folder.with_name("copy")
    run.start(stop_at=step, checkpoint_copy=copy)
    shutil.rmtree(run.folder)
    run.folder = copy
    run.resume()


def joined(run: Run, step: int) -> None:
    run.start_with_a_peer()


def planned(run: Run, step: int) -> None:
    """Plan the run from its shapes, and compare that with what its preflight finds."""
    setup = run.setup
    layout = setup.layout()
    plan = weft.explain(
        setup.task_name,
        hardware=f"{layout.pop('workers')}xH100",
        task_options=setup.task_options,
        batch=setup.batch,
        quiet=True,
        **layout,
    )
    run.start()
    real = json.loads((run.folder / "plan.json").read_text())
    assert (plan.num_parameters, plan.steps) == (real["num_parameters"], real["steps"])
    assert not any("has a bug" in text for text in plan.missing), plan.missing
    assert plan.best, plan.advice
    if layout["pattern"] == "sharded" and not plan.missing and not setup.needs_gpus:
        for purpose in ("parameters", "optimizer"):
            assert plan.best.gpu_memory.get(purpose, 0) == real["members"][0]["memory"][purpose], purpose


def exported(run: Run, step: int) -> None:
    run.start()
    run.reload()


def exported_in_bfloat16(run: Run, step: int) -> None:
    killed(run, step)
    actual = torch.load(weft.export(run.folder, "torch", dtype="bfloat16").path)
    expected = {name: t.bfloat16() if t.is_floating_point() else t for name, t in run.weights().items()}
    torch.testing.assert_close(actual, expected, rtol=0, atol=0, check_device=False)


@dataclass(frozen=True, eq=False, repr=False)
class History(Entry):
    """A history.

    Args:
        play: Trains the run to its end. Its second argument is the step after which the event happens.
        change: Returns the setup with which the run is resumed after that step.
    """

    play: Callable[[Run, int], None] = stopped
    change: Callable[[Setup], Setup] = lambda setup: setup


def resized(setup: Setup) -> Setup:
    return replace(setup, workers=setup.pattern.resized(setup.workers))


def with_other_options(setup: Setup) -> Setup:
    return replace(setup, options={**setup.options, "lr": 0.02, "temperature": 2.0})


def change_to(name: str, workers: int, **rules: Any) -> History:
    """Return a change of pattern. It has the tags of the new pattern, so that the same limits apply."""
    pattern = next(each for each in PATTERNS if each.name == name)
    return History(
        f"to_{name}",
        change=lambda setup: replace(setup, pattern=pattern, workers=workers, microbatches=1),
        tags=tuple(pattern.words),
        never=(name, "federated"),  # a round of federated learning is no step of another pattern
        **rules,
    )


HISTORIES = [
    History("none", undisturbed),
    History("kill", killed),
    History(
        "out_of_memory",
        exhausted,
        # Recomputing must remain as a remedy. In the last steps, a check of the loss could take the fault.
        never=("recompute", "zero_bubble", "step10"),
    ),
    History("stop", stopped),
    History("upgrade", upgraded),
    # Another layout has other random numbers and other readers, which only a change by the user can reproduce.
    History(
        "switch",
        switched,
        only={"pattern": ("auto",)},
        never=("own_generator", *(model.name for model in MODELS if model.is_random)),
    ),
    History("requeue", requeued),
    History("resize", change=resized),
    change_to("allreduce", workers=2),
    change_to("sharded", workers=2),
    change_to("pipeline", workers=2),
    History("change_options", change=with_other_options),
    History("extend", extended),
    History("branch", branched),
    History("prune", pruned),
    History("copy", copied),
    History("planned", planned, only={"pattern": ("allreduce", "sharded", "pipeline", "auto")}, never=("zero_bubble",)),
    History("export", exported),
    History("export_bfloat16", exported_in_bfloat16, tags=("kill",)),
    History("join", joined, only={"pattern": ("gossip",)}, never=("workers2",)),
]

#: When the event of a history happens. Without a chain, the first epoch ends with step 8.
MOMENTS = [
    Setting("step4", 4),
    Setting("step8", 8),
    Setting("step10", 10),
]
