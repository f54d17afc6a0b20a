"""``ps``, ``localsgd``, ``gossip``, ``federated`` and the codecs on GPUs, and checkpoints that change their device."""

from __future__ import annotations

import json
import shutil

import pytest
import torch
from tests.support.patterns.federated import BATCH, CLIENTS, ROUNDS, train_federated_reference
from tests.support.patterns.gossip import mean_of, train_peers
from tests.support.patterns.joining import events_of
from tests.support.patterns.parameter_server import LargeTensors, Normed
from tests.support.patterns.split import Compressible
from tests.support.reference import Augmented, Odd, Regression, distance, train_local_sgd, train_reference
from tests.support.state_equality import assert_same
from tests.support.training import EQUAL
from torch import nn

import weft
from weft import AllReduce, Combine, Devices, Federated, Gossip, LocalSGD, Outer, ParameterServer, Personal, Server
from weft.codecs.spec import CODECS
from weft.finished_run.difference import final_parameters
from weft.patterns.gossip.graph import make_graph
from weft.storage.run_folder import RunFolder
from weft.tasks.digits import DigitsMLP

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm]

STEPS, SAVED = ROUNDS, 4
PLAIN = {"steps": STEPS, "batch": BATCH, "run_seed": 3}
JOB = {"dtype": "float64", "batch": BATCH, "seed": 3, "save_every": SAVED, "eval_every": SAVED}
ON_GPUS, ON_CPUS = {"device": "cuda", "cluster": "local"}, {"device": "cpu", "cluster": "inprocess"}
DILOCO, ADAM = Outer.presets["diloco"], Server.presets["adam"]
PHONES = Devices("phones", example_s=0.1, mbit=1.0, spread=1.0)


class Drifting(nn.Linear):
    """A layer with a tensor in its extra state."""

    def __init__(self):
        super().__init__(6, 1)
        self.shift = None

    def get_extra_state(self):
        return {"shift": self.shift}

    def set_extra_state(self, state):
        self.shift = state["shift"]

    def forward(self, x):
        self.shift = (torch.ones_like(x[0]) if self.shift is None else self.shift) * (0.9 if self.training else 1.0)
        return super().forward(x + self.shift)


class Nested(torch.optim.Optimizer):
    """An optimizer with tensors wherever torch does not move them: a group, a custom entry and an inner optimizer."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.01, "trace": None})
        self.weight, self.inner = params[0], torch.optim.Adam(params, lr=0.01)
        self.mean = torch.zeros_like(self.weight)

    @torch.no_grad()
    def step(self):
        self.inner.step()
        (group,) = self.param_groups
        group["trace"] = self.weight.grad + (0 if group["trace"] is None else 0.5 * group["trace"])
        self.mean = self.mean.lerp(self.weight, 0.5)
        self.weight -= 0.01 * (group["trace"] + self.mean)

    def state_dict(self):
        return super().state_dict() | {"mean": self.mean}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.mean = state["mean"]


class Stateful(Regression):
    def model(self):
        return Drifting()

    def optimizer(self, params):
        return Nested(list(params))


def one_process(task):
    return train_reference(task, **PLAIN)


def local_sgd(**options):
    return lambda task: train_local_sgd(task, sync_at=[SAVED], **PLAIN, **options)


def peers(graph, workers, rule):
    return lambda task: mean_of(train_peers(task, make_graph(graph, workers), rule, steps=STEPS, batch=BATCH))


def scaffold(task):
    return train_federated_reference(task, sample=4, scaffold=True, server=ADAM)


def federated(**options):
    return Federated(**{"clients": CLIENTS, "rounds": ROUNDS, "sample": 4, "stack": "off"} | options)


def row(name, task, pattern, reference=None, *, workers=2, tier="soak", is_random=False, **settings):
    """Return a case. The default ``reference`` is the same run on CPUs, which tests/laws compares with its definition.

    ``is_random`` marks a run that samples from the device's generator, whose values differ between CPU and GPU.
    """
    settings |= JOB | {"workers": workers, "steps": None if isinstance(pattern, Federated) else STEPS}
    marks = [getattr(pytest.mark, tier), pytest.mark.gpus(workers)]
    return pytest.param(task, pattern, reference, is_random, settings, id=name, marks=marks)


SPECS = ["bf16", "fp16", "int8", "qsgd:4", "topk:0.1", "randomk:0.1", "blocks:0.2", "sign", "dgc:0.1", "powersgd:2"]
RULES = [
    Combine("median", f=1, nearest=True),
    Combine("trimmed", f=1),
    Combine("krum", f=1),
    Combine("geometric"),
    Combine("clip"),
]
SGD, ADAMW, LARGE = Regression("plain"), Regression("adamw"), Compressible()
# fmt: off
CASES = [
    row("ps-sparse", Odd(), ParameterServer(servers=2), one_process, tier="ci"),
    row("ps-replicas", ADAMW, ParameterServer(servers=3, replicas=2, accumulate=2), one_process),
    row("ps-large-tensors", LargeTensors(), ParameterServer(), one_process, workers=3),
    row("ps-batchnorm-clipped", Normed(), ParameterServer(servers=2, clip_norm=0.5), workers=4),
    row("ps-compressed", LARGE, ParameterServer(compress="bf16", compress_values="bf16")),
    row("ps-random", Augmented("adamw"), ParameterServer(), is_random=True),
    row("localsgd-diloco", ADAMW, LocalSGD(every=3, outer=DILOCO), local_sgd(workers=2, every=3, outer=(0.7, 0.9, True)), tier="ci"),
    row("localsgd-islands", Odd(), LocalSGD(every=3, island=2), local_sgd(workers=4, every=3, island=2), workers=4),
    row("localsgd-post-local", Normed(), LocalSGD(every=2, start=2, outer=Outer.presets["slowmo"])),
    row("localsgd-unusual-state", Stateful(), LocalSGD(every=2), tier="full"),
    *(row(f"localsgd-{codec}", LARGE, LocalSGD(every=2, compress=codec)) for codec in ("sign", "topk:0.1", "powersgd:2")),
    row("gossip-tracking", ADAMW, Gossip(graph="one-peer", rule="tracking"), peers("one-peer", 3, "tracking"), workers=3, tier="ci"),
    *(row(f"gossip-{rule}", ADAMW, Gossip(graph="ring", rule=rule), peers("ring", 4, rule), workers=4) for rule in ("atc", "dpsgd", "push-sum")),
    row("gossip-diloco-lossy", Normed(), Gossip(graph="ring", every=2, outer=DILOCO, drop=0.3), workers=3),
    row("gossip-robust", SGD, Gossip(graph="complete", combine=Combine("median")), workers=4, attack="alie", attackers=1),
    *(row(f"gossip-{codec}", LARGE, Gossip(graph="ring", compress=codec), workers=3) for codec in ("int8", "topk:0.1", "sign")),
    *(
        row(f"federated-scaffold-stack-{stack}", SGD, federated(control=True, server=ADAM, stack=stack), scaffold, tier=tier)
        for stack, tier in (("off", "ci"), ("on", "soak"))
    ),
    row("federated-feddyn", SGD, federated(dynamic=0.3), lambda task: train_federated_reference(task, sample=4, dyn=0.3, uniform=True)),
    row("federated-fednova", Regression(), federated(normalise=True), lambda task: train_federated_reference(task, sample=4, nova=True)),
    row("federated-fedbuff", SGD, federated(buffer=2, devices=PHONES, prox=0.5)),
    row("federated-fedbuff-stacked", SGD, federated(buffer=2, devices=PHONES, prox=0.5, stack="on")),
    *(row(f"federated-{rule}", Normed("plain"), federated(personal=Personal(rule))) for rule in ("tune", "head", "norms", "ditto")),
    row("federated-head-stacked", SGD, federated(personal=Personal("head"), stack="on")),
    row("federated-compressed", LARGE, federated(compress="topk:0.1", compress_values="int8")),
    row("federated-secure", Normed(), federated(secure=True)),
    *(
        row(f"federated-{rule.rule}-{attack}", SGD, federated(combine=rule, sample=CLIENTS), attack=attack, attackers=1)
        for rule, attack in zip(RULES, ("alie", "ipm", "sign_flip", "alie", "nan"), strict=True)
    ),
    row("federated-label_flip", DigitsMLP(), federated(local_steps=2), attack="label_flip", attackers=1),
    row("allreduce-unusual-state", Stateful(), AllReduce()),
    *(row(codec, LARGE, AllReduce(compress=codec), tier="full" if codec in SPECS[-3:] else "soak", is_random=codec == "qsgd:4") for codec in SPECS),
]
# fmt: on


def resumed(run_dir, copy, task, where):
    """Return the final parameters of a copy of a finished run that is resumed from its first checkpoint."""
    shutil.copytree(run_dir, copy)
    shutil.rmtree(max(RunFolder(copy).checkpoints.iterdir()))
    (copy / "result.json").unlink()
    weft.resume(copy, task=task, **where)
    assert [event.values["step"] for event in events_of(copy, "resumed")] == [SAVED]
    assert device_of(copy) == where["device"]
    return final_parameters(copy)


def device_of(run_dir):
    return json.loads((run_dir / "plan.json").read_text())["choices"]["device"].split()[0]


@pytest.mark.parametrize(("task", "pattern", "reference", "is_random", "settings"), CASES)
def test_trains_and_resumes_on_either_device(tmp_path, task, pattern, reference, is_random, settings):
    gpu = weft.run(task, pattern, run_dir=tmp_path / "gpu", **ON_GPUS, **settings)
    cpu = weft.run(task, pattern, run_dir=tmp_path / "cpu", **ON_CPUS, **settings)
    trained = final_parameters(gpu.run_dir)
    assert_same(resumed(gpu.run_dir, tmp_path / "gpu-gpu", task, ON_GPUS), trained)
    moved = [
        resumed(gpu.run_dir, tmp_path / "gpu-cpu", task, ON_CPUS),
        resumed(cpu.run_dir, tmp_path / "cpu-gpu", task, ON_GPUS),
    ]
    expected = reference(task) if reference else final_parameters(cpu.run_dir)
    assert max(distance(each, expected) for each in (trained, *moved)) <= (0.05 if is_random else EQUAL)
    assert is_random or gpu.metrics == pytest.approx(cpu.metrics, rel=1e-7)


@pytest.mark.unit
def test_every_codec_has_a_case():
    assert {spec.partition(":")[0] for spec in SPECS} == set(CODECS)
