"""Runs one model in one mode, and classifies the outcome."""

from __future__ import annotations

import json
import re
import signal
import tempfile
import traceback
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
from tests.architectures import plain, results
from tests.architectures.models import STEPS, Recipe
from tests.architectures.results import MODES, Outcome
from tests.architectures.task import Job
from torch import Tensor

import weft
from weft.errors import Interrupted, NotEquivalent
from weft.finished_run.difference import final_parameters
from weft.patterns import registry

PRELOAD = ["tests.architectures.preloaded"]
TIMEOUT_S = 300
LONGEST_REASON = 700  # characters


class Timeout(BaseException):
    """Raised in a run that takes too long. No handler for ordinary errors may swallow it."""


def judge(recipe: Recipe, mode: str, verbose: bool = False) -> Outcome:
    """Train on two workers with the equivalence check, and compare the result with the plain loop as well."""
    name, options, lora = MODES[mode]
    pattern = registry.build(name, options)
    try:
        if "experts" in options and not plain.bounded(plain.is_sparse, recipe):
            return Outcome(results.DENSE)
        expected = plain.bounded(plain.train, recipe, lora)
    except plain.Unusable as error:
        return Outcome(results.UNUSABLE, reason_of(str(error)))

    with tempfile.TemporaryDirectory(prefix="weft-architectures-") as folder, warnings.catch_warnings():
        warnings.simplefilter("default" if verbose else "ignore")
        try:
            with time_limit():
                task = Job(recipe, lora)
                result = weft.run(
                    task, pattern, "local", workers=2, check_equivalence=STEPS, run_dir=folder, quiet=not verbose
                )
        except Interrupted:
            raise
        except (Exception, Timeout) as error:
            if verbose:
                traceback.print_exception(error)
                print(getattr(error, "traceback", ""))
            return failure_of(error)
        return compare(result, expected)


@contextmanager
def time_limit() -> Iterator[None]:
    def time_out(*_: object) -> None:
        raise Timeout(f"The run took more than {TIMEOUT_S} s.")

    handler = signal.signal(signal.SIGALRM, time_out)
    earlier_s = signal.alarm(TIMEOUT_S)  # pytest has its own timeout
    try:
        yield
    finally:
        signal.signal(signal.SIGALRM, handler)
        signal.alarm(earlier_s)


def failure_of(error: BaseException) -> Outcome:
    text = str(error)
    if isinstance(error, Timeout) or getattr(error, "page", ""):
        return Outcome(results.HUNG, reason_of(text))
    if isinstance(error, NotEquivalent):
        return Outcome(results.DIFFERS, reason_of(text))
    cause = getattr(error, "cause", "")
    by_worker = re.fullmatch(r"(?s)(?:Incompatible|ConfigError|TaskError): (.*)", cause)
    is_rejection = by_worker or isinstance(error, weft.ConfigError | weft.TaskError)
    if is_rejection and not re.search(r'Traceback|File ".*", line', text):
        return Outcome(results.REJECTED, reason_of(by_worker[1] if by_worker else text))
    return Outcome(results.CRASHED, reason_of(cause or f"{type(error).__name__}: {text}"))


def compare(result: weft.RunResult, expected: plain.Trained) -> Outcome:
    notes = " ".join(json.loads((Path(result.run_dir) / "plan.json").read_text())["notes"])
    share = re.search(r"holds (\d+)% of the parameters", notes)
    held = int(share[1]) if share else 0

    if differed := result.verified["differed"]:
        return Outcome(results.DIFFERS, reason_of(" ".join(differed.values())), held)
    if not result.equivalence.startswith("equal") or "not compared" in result.equivalence:
        return Outcome(results.UNCHECKED, reason_of(result.equivalence), held)
    if difference := difference_from(expected, final_parameters(result.run_dir), result.loss):
        return Outcome(results.SILENT, difference, held)
    return Outcome(results.EQUAL, reason_of(result.verified["not_checked"].get("split_blocks", "")), held)


def difference_from(expected: plain.Trained, found: dict[str, Tensor], loss: float) -> str:
    """Describe how the trained parameters or the validation loss differ from those of the plain loop, or return "".

    Each tensor has its own bound, because a wrong gradient of a small one would vanish in the norm of all.
    """
    moved = {name: (value - expected.first[name]).abs().max().item() for name, value in expected.last.items()}
    noise = 1e-5 * max(moved.values())
    for name, value in expected.last.items():
        if name not in found or found[name].shape != value.shape:
            return f"The checkpoint has no {name} of the right shape."
        rounding = 4 * torch.finfo(value.dtype).eps * value.abs()
        error = (found[name] - value).abs()
        if not (error <= 1e-3 * moved[name] + noise + rounding).all():
            return f"{name} differs from the plain loop by {error.max():.2g}, and has moved by {moved[name]:.2g}."
    if not abs(loss - expected.loss) <= 1e-4 * abs(expected.loss):
        return f"The validation loss is {loss:.6g} instead of {expected.loss:.6g}."
    return ""


def reason_of(text: str) -> str:
    """Return a message on one line, with file names in place of paths."""
    text = re.sub(r"(?<![\w.])/(?:[\w.+-]+/)+", "", text)
    return " ".join(text.split())[:LONGEST_REASON]
