"""`weft compare` does not recommend a difference that the metric's noise can explain."""

import random

import pytest
import torch
from msgspec.structs import replace
from tests.support.reports.comparisons import evaluation, row, trial

import weft
from weft.tools.comparison import advice
from weft.tools.comparison.goal import derive_goal

ONE = "one process"


def measured(entry, interval_s, curve, metric, size):
    run = trial(*(evaluation(interval_s * k, **{metric: value}) for k, value in enumerate(curve, 1)))
    found = row(entry, replace(run, examples_per_s=1000 / interval_s))
    return replace(found, is_exact=entry in (ONE, "allreduce", "sharded"), validation_examples=size)


def recommend(metric, size, runs):
    every = [measured(entry, *run, metric, size) for entry, run in runs.items()]
    rows = [each for each in every if each.entry != ONE]
    baseline = every[-1] if ONE in runs else None
    goal = derive_goal(rows, {metric: "min" if metric == "loss" else "max"})
    return advice.with_shortfall(advice.against_baseline(advice.advise(rows, goal), rows, baseline, goal), every, goal)


def shares(*correct):
    return [round(count / 360, 4) for count in correct]


LUCKY = shares(305, 331, 346, 350)  # the goal is 345.5 examples
SHORT = shares(305, 331, 345, 345)
PERCENT = {"gossip": (10, [100 * x for x in LUCKY]), ONE: (10, [100 * x for x in SHORT])}
SMOOTH = [3.731, 3.172, 3.026, 2.937, 2.894, 2.861]
JAGGED = [2.013, 1.21, 1.33, 1.12, 1.26, 1.0, 1.13]
STEADY = [count / 872 for count in (790, 797, 800, 803, 806, 807)]
CASES = {
    "half an example": ("accuracy", 360, {"gossip": (10, LUCKY), ONE: (10, SHORT)}, ONE, "within the noise of"),
    "script": ("val_acc", 0, {"gossip": (10, LUCKY), ONE: (10, SHORT)}, ONE, "0.0139 worse"),
    "percent": ("val_acc", 0, PERCENT, ONE, "1.39 worse"),
    "other share": ("hits", 360, {"gossip": (10, LUCKY), "allreduce": (11, SHORT)}, "allreduce", "simplest exact"),
    "large set": ("accuracy", 10**6, {"gossip": (10, LUCKY), ONE: (10, SHORT)}, "gossip", "does not reach"),
    "near but slow": ("accuracy", 360, {"gossip": (10, LUCKY), ONE: (30, SHORT)}, "gossip", "speedup over one"),
    "far": ("accuracy", 360, {"gossip": (10, LUCKY), ONE: (5, shares(305, 320))}, "gossip", "does not reach"),
    "jagged loss": ("loss", 360, {"gossip": (10, JAGGED), ONE: (10, [*JAGGED[:5], 1.11, 1.14])}, ONE, "is within"),
    "jagged but fast": ("loss", 0, {"gossip": (10, JAGGED), "allreduce": (15, JAGGED)}, "gossip", "1.5x faster"),
    "three tie": (
        "loss",
        0,
        {"gossip": (20, SMOOTH), "sharded": (21, SMOOTH), "allreduce": (22, SMOOTH)},
        "allreduce",
        "Too close",
    ),
    "none exact": ("loss", 0, {"localsgd": (21, SMOOTH), "gossip": (20, SMOOTH)}, "gossip", "Too close"),
    "fast but worse": ("loss", 0, {"gossip": (10, SMOOTH[:5]), ONE: (20, SMOOTH)}, "gossip", "0.033 worse"),
    "spike": ("loss", 0, {"gossip": (10, [*SMOOTH, 9, 2.86, 2.85, 2.84])}, "gossip", "Use gossip"),
    "tiny loss": ("loss", 360, {"gossip": (10, [3e-5, 2e-5, 1e-5])}, "gossip", "Use gossip"),
    "fine-tuning": ("accuracy", 872, {"gossip": (10, STEADY), "allreduce": (60, STEADY)}, "gossip", "6x faster"),
    "only one pays": (
        "loss",
        0,
        {"gossip": (0.1, SMOOTH), "allreduce": (0.19, SMOOTH), ONE: (0.18, SMOOTH)},
        "gossip",
        "1.8x",
    ),
    "none pays": (
        "loss",
        0,
        {"gossip": (10, SMOOTH), "allreduce": (11, SMOOTH), ONE: (9, SMOOTH)},
        ONE,
        "pattern, gossip",
    ),
    "chance": ("auc", 360, {"gossip": (10, [0.501, 0.52, 0.49, 0.53, 0.5, 0.51])}, "", "No pattern is recommended"),
}


@pytest.mark.parametrize(("metric", "size", "runs", "chosen", "said"), CASES.values(), ids=CASES)
def test_only_a_lead_beyond_the_noise_wins(metric, size, runs, chosen, said):
    found = recommend(metric, size, runs)
    assert next(iter(found.leaders), "") == chosen, found.text
    assert said in found.text


@pytest.mark.parametrize(("interval_s", "winner"), [(11, "allreduce"), (13, "gossip")])
def test_an_exact_pattern_wins_a_tie_in_throughput(interval_s, winner):
    rows = [measured("gossip", 10, [1], "loss", 0), measured("allreduce", interval_s, [1], "loss", 0)]
    assert advice.advise_by_throughput(rows).winner == winner


@pytest.mark.full
@pytest.mark.parametrize("size", [150, 0], ids=["task", "script"])
def test_guessing_rarely_has_a_winner(size):
    rng = random.Random(0)

    def guesses():
        return 10, [sum(rng.random() < 0.25 for _ in range(150)) / 150 for _ in range(20)]

    results = [recommend("accuracy", size, {"gossip": guesses(), "allreduce": guesses()}) for _ in range(100)]
    assert sum(bool(each.winner) for each in results) <= 5


class RandomLabels(weft.Task):
    def model(self):
        return torch.nn.Linear(16, 4)

    def data(self):
        generator = torch.Generator().manual_seed(0)
        rows = list(zip(torch.randn(1200, 16, generator=generator), torch.randint(4, [1200], generator=generator)))
        return rows[200:], rows[:200]

    def loss(self, model, batch):
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    def evaluate(self, model, batch):
        return {"accuracy": ((model(batch[0]).argmax(1) == batch[1]).sum(), len(batch[1]))}

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.5)


@pytest.mark.multiprocess
@pytest.mark.warm
def test_random_labels_have_no_winner(tmp_path):
    job = {"workers": 2, "batch": 100, "steps": 60, "rounds": 1, "checks": False, "run_dir": tmp_path / "all"}
    found = weft.compare(RandomLabels(), "allreduce,localsgd:every=3", **job)
    assert any(max(curve) > curve[0] for each in found for curve in each.curves("accuracy")), "no gain by chance"
    assert (found.goal.metric, found.advice.leaders, found.advice.command) == ("accuracy", [], "")
    assert [(each.is_exact, each.validation_examples) for each in found] == [(True, 200), (False, 200)]
