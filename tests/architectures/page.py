"""Writes the manual's page about the sweep from the stored results."""

from __future__ import annotations

import re
import statistics
from collections import Counter, defaultdict
from pathlib import Path
from textwrap import fill

from tests.architectures import results
from tests.architectures.results import MODES, Outcome, Results

PAGE = Path(__file__).parents[2] / "docs" / "architectures.md"
TITLES = {
    "sharded": "`sharded`",
    "lora": "`sharded` with LoRA",
    "experts": "`sharded` with `experts`",
    "tensor": "`tensor`",
    "pipeline": "`pipeline`",
}
KINDS = {
    results.EQUAL: "Equal to one process",
    results.UNCHECKED: "Trains, but cannot be compared",
    results.REJECTED: "Rejected with a reason",
    results.DIFFERS: "Differs, and Weft says so",
    results.SILENT: "Differs silently",
    results.CRASHED: "Ends in a traceback",
    results.HUNG: "Hangs",
}
POORLY_SPLIT = 75  # percent of the parameters on one of two workers

TEMPLATE = """# Tested architectures

This page shows which models from transformers and diffusers train under the patterns that
[split a model](choosing.md#model-parallelism), without any hints in the task. It is generated from the stored results of
`python -m tests.architectures`.

## Results

{totals}

{setup}

## Exceptions

Models with the same reason are listed together, with the message of the first.

{exceptions}

## How it works

The script takes every causal language model of transformers, and shrinks its default config by rules that name settings and
never a model. Most get four layers with 128 to 256 features, and a hybrid keeps one layer of each kind. Ten further models
have configs of their own, and capitalized names. They cover vision-language, speech, encoder-decoder and diffusion models.
Each model has between 4 and 48 MiB of random weights, because `sharded` gathers a smaller one at once.

Two workers train each model for two steps in float32, with the default options and the
[equivalence check](equivalence.md). A run counts as equal if it passes that check, and if its final weights and validation
loss also match a plain PyTorch loop that shares no code with Weft. LoRA uses `target_modules="all-linear"`. The column for
[`experts=2`](experts.md) has only the mixtures of experts. A run whose [checks](verification.md) raise an alarm is not
counted as equal.

[CONTRIBUTING.md](../CONTRIBUTING.md#the-sweep-over-architectures) shows how to repeat the sweep or a part of it.

## Limits

- Dropout, router noise and load-balancing losses are off, and CLIP's loss scores only the matching pairs. A loss that
  compares the examples of a batch [depends on how the batch is divided](equivalence.md#example).
- The language models get only text, so the image and audio towers that some of them have do not run.
- A pipeline balances the measured time of its stages, so its parts of the parameters vary between runs.
- The runs use CPUs, so they do not cover the fused kernels that some models use on GPUs.

## Models

{models}
"""


def page(stored: Results) -> str:
    return TEMPLATE.format(
        totals=totals(stored), setup=setup(stored), exceptions=exceptions(stored), models=model_lists(stored)
    )


def outcomes_of(stored: Results, mode: str) -> dict[str, Outcome]:
    outcomes = {name: modes[mode] for name, modes in sorted(stored.runs.items()) if mode in modes}
    return {name: outcome for name, outcome in outcomes.items() if outcome.kind != results.DENSE}


def totals(stored: Results) -> str:
    columns = [column(list(outcomes_of(stored, mode).values())) for mode in MODES]
    rows = [["Outcome", *TITLES.values()], ["---"] * (len(MODES) + 1)]
    rows += [[title, *(each[title] for each in columns)] for title in columns[0]]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def column(outcomes: list[Outcome]) -> dict[str, str]:
    counts = Counter(outcome.kind for outcome in outcomes)
    runs = len(outcomes) - counts[results.UNUSABLE]
    held = [outcome.held for outcome in outcomes if outcome.held]
    cells = {"Models": str(runs)} | {title: str(counts[kind]) for kind, title in KINDS.items()}
    if runs:
        cells[KINDS[results.EQUAL]] += f" ({100 * counts[results.EQUAL] // runs}%)"
    cells["Median part of the parameters on one worker"] = f"{statistics.median_high(held)}%" if held else "-"
    poorly_split = sum(share > POORLY_SPLIT for share in held)
    cells[f"Models with over {POORLY_SPLIT}% on one worker"] = str(poorly_split) if held else "-"
    return cells


def setup(stored: Results) -> str:
    versions = ", ".join(f"{name} {version}" for name, version in stored.versions.items())
    return wrap(
        f"The sweep covers {len(stored.runs)} models. Another {len(stored.not_shrunk)} configs could not be shrunk to a "
        f"small model that trains in plain PyTorch. It ran on {stored.hardware}, with {versions}."
    )


def exceptions(stored: Results) -> str:
    titles = KINDS | {results.UNUSABLE: "Not counted, because plain PyTorch fails too"}
    titles[results.EQUAL] = "Equal, but `split_blocks` could not decide"
    sections = []
    for mode in MODES:
        groups: dict[tuple[str, str], dict[str, str]] = defaultdict(dict)
        for name, (kind, reason, _) in outcomes_of(stored, mode).items():
            if reason:
                groups[kind, gist(reason)][name] = reason
        if groups:
            sections.append(f"### {TITLES[mode]}")
        for (kind, _), reasons in sorted(groups.items(), key=lambda group: -len(group[1])):
            sections.append(wrap(f"{titles[kind]}: {listed(reasons)}"))
            sections.append(f"```text\n{wrap(next(iter(reasons.values())))}\n```")
    return "\n\n".join(sections) or "There are none."


def gist(reason: str) -> str:
    """Return a message without the names and numbers in which those of one kind differ."""
    return re.sub(r"\([^()]*\)|'[^' ]*'|\S*(\d|\w[._]\w)\S*", "", reason)


def model_lists(stored: Results) -> str:
    return "\n\n".join([wrap(f"Tested: {listed(stored.runs)}"), wrap(f"Not shrunk: {listed(stored.not_shrunk)}")])


def listed(names: dict) -> str:
    return ", ".join(f"`{name}`" for name in sorted(names, key=str.lower)) or "none"


def wrap(text: str) -> str:
    return fill(text, 120, break_long_words=False, break_on_hyphens=False)
