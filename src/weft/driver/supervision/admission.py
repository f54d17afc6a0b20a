"""The comparison that admits a machine to a run, whether it is a host or joins later. It reads only their facts."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

from weft.engine.facts import DataFacts, DatasetFact, Facts
from weft.errors import DataError, Incompatible, TaskError, WeftError
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import abbreviate_names
from weft.utils.run_origin import differing
from weft.verification import Check, Verifier

TOLERANCE = 1e-5
LOSS = "loss"
TRAINING = "training set"


class Noise(NamedTuple):
    """What may differ between two preflights on one machine.

    Attributes:
        random: The names of such datasets, and ``LOSS``.
        rounding: The relative difference of the loss that rounding can explain.
    """

    random: frozenset[str] = frozenset()
    rounding: float = 0.0


class Verdict(NamedTuple):
    error: WeftError | None = None  # why the machine must not train
    warning: str = ""
    why_unchecked: str = ""  # why its loss proves nothing

    def report(self, emit: Callable[..., None]) -> None:
        """Emit the events for a machine that is admitted."""
        if self.warning:
            emit("warning", text=with_page(self.warning, "verification"), once=True)
        if self.why_unchecked:
            Verifier(emit).skipped(Check.HOST_LOSSES, self.why_unchecked)
        else:
            Verifier(emit).passed(Check.HOST_LOSSES)


def noise_between(first: Facts, again: Facts) -> Noise:
    """Return the noise that two preflights of one machine show."""
    random = set(_data_differences(first, again))
    if not math.isclose(
        first.profile.first_loss, again.profile.first_loss, rel_tol=max(TOLERANCE / 10, again.profile.loss_rounding)
    ):
        random.add(LOSS)
    return Noise(frozenset(random), again.profile.loss_rounding)


def compare(host: str, expected: Facts, found: Facts, noise: Noise, is_joiner: bool = False) -> Verdict:
    """Decide whether ``host`` may train, given the facts of the run's preflight and of its own.

    A joiner may build other initial weights, because it replaces them with those of the run.
    """
    data = _data_differences(expected, found)
    random = noise.random | {TRAINING} if expected.loading.is_unrepeatable else noise.random
    problems = [text for name, text in data.items() if name not in random]
    if problems:
        remedy = "Every machine needs the same data, so copy it again, and sort any directory listings."
        return Verdict(DataError(f"On host {host}, {'; '.join(problems)}. {remedy}"))

    shapes = {(param.name, param.shape) for param in expected.model.params}
    shapes ^= {(param.name, param.shape) for param in found.model.params}
    if shapes:
        names = abbreviate_names(sorted({name for name, _ in shapes}))
        text = f"Host {host} builds a different model, in {names}. Use the same task code on every machine."
        return Verdict(Incompatible(text))

    code = ""
    if found.task.record.code.source_hash not in ("", expected.task.record.code.source_hash):
        code = (
            f"Host {host} has other code than the run, in {found.task.record.code.file} or a module that it imports, "
            "so use the same version on every machine."
        )
    if TRAINING in data:
        return Verdict(warning=code, why_unchecked="The training examples are random.")
    return _compare_losses(host, expected, found, noise, is_joiner, code)


def _compare_losses(host: str, expected: Facts, found: Facts, noise: Noise, is_joiner: bool, code: str) -> Verdict:
    """Compare the first losses. ``code`` describes a difference in the code, if there is one."""
    if not expected.profile.first_loss and not found.profile.first_loss:
        return Verdict(warning=code, why_unchecked="The loss is zero, or the data is private.")
    if math.isclose(found.profile.first_loss, expected.profile.first_loss, rel_tol=TOLERANCE):
        return Verdict(warning=code)
    if LOSS in noise.random:
        return Verdict(warning=code, why_unchecked="A host has not computed the same loss twice.")
    if found.profile.loss_examples != expected.profile.loss_examples:
        return Verdict(warning=code, why_unchecked="The hosts have tried batches of different sizes.")
    if math.isclose(found.profile.first_loss, expected.profile.first_loss, rel_tol=noise.rounding):
        return Verdict(warning=code, why_unchecked="The hosts' losses differ, but rounding can change them as much.")

    cause = code or (
        "Possible causes are an environment variable (with --hosts, forward it with --env NAME), a configuration file "
        "or library version that differs, or a faulty device."
    )
    text = (
        f"Host {host} computes a loss of {found.profile.first_loss:.7g} on examples for which the first host computes "
        f"{expected.profile.first_loss:.7g}. {cause}"
    )
    trained = [param.name for param in expected.model.params if param.trainable]
    if found.machines.processor != expected.machines.processor:
        warning = f"{text} Training continues, because it has another processor ({found.machines.processor})."
        return Verdict(warning=warning, why_unchecked="The hosts' losses differ, but so do their processors.")
    if is_joiner and any(
        found.model.initial_values.get(name) != expected.model.initial_values.get(name) for name in trained
    ):
        return Verdict(warning=code, why_unchecked="A worker that joined builds its model with other initial weights.")
    return Verdict(Incompatible(text) if is_joiner else TaskError(text))


def _datasets(data: DataFacts) -> dict[str, DatasetFact]:
    named = {f"validation set {name}".rstrip(): each for name, each in data.validation_sets.items()}
    return {TRAINING: DatasetFact(data.train_examples, data.samples), **named}


def _data_differences(expected: Facts, found: Facts) -> dict[str, str]:
    """Describe each dataset that differs, by its name."""
    theirs = _datasets(expected.data)
    ours = _datasets(found.data)
    differences = {}
    for name in theirs | ours:
        if name not in ours:
            differences[name] = f"the {name} is missing"
        elif name not in theirs:
            differences[name] = f"data() returns a {name}, which the run does not have"
        elif ours[name].length != theirs[name].length:
            differences[name] = f"the length of the {name} is {ours[name].length} instead of {theirs[name].length}"
        elif differing(theirs[name].samples, ours[name].samples)[0]:
            differences[name] = f"data() returns different examples in the {name} than on the first host"
    return differences
