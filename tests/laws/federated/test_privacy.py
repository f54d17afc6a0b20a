"""End-to-end federated runs with differential privacy or secure aggregation."""

from __future__ import annotations

import json
import warnings
from pathlib import Path

import dp_accounting
import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.patterns.private_task import Flat
from tests.support.reference import Regression, distance, max_abs_difference
from tests.support.tiers import rest_full
from torch import nn

import weft
from weft import Federated, Privacy, Secure
from weft.errors import ConfigError, MemberFailed, RunFolderError
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns import registry
from weft.privacy.noise import RandomStream
from weft.report.progress import SEVERAL_PRIVATE_RUNS, ProgressObserver
from weft.resilience import checkpoint
from weft.settings.options import parse_assignments
from weft.storage.run_folder import LEDGER
from weft.tasks.hospitals import Hospitals, read_records
from weft.testing import kill, raise_error

pytestmark = pytest.mark.filterwarnings("ignore:With only")


def run(folder, task=None, workers=1, settings=(), **options):
    settings = {"cluster": "inprocess", "dtype": "float64", "batch": 16, "run_dir": folder} | dict(settings)
    return weft.run(
        task or Regression("plain"), Federated(**{"clients": 5, "rounds": 4} | options), workers=workers, **settings
    )


def ledger_of(folder):
    return json.loads((Path(folder) / LEDGER).read_text())["accounts"]


def direct_epsilon(rate, noise, steps):
    event = dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(noise))
    return dp_accounting.pld.PLDAccountant().compose(event, steps).get_epsilon(1e-5)


@pytest.mark.parametrize(("workers", "secure"), rest_full([(2, False), (1, False), (3, False), (1, True), (3, True)]))
@pytest.mark.parametrize("level", ["example", "client"])
def test_the_noise_and_epsilon_are_as_stated_for_any_number_of_workers(tmp_path, level, workers, secure):
    options = {"sample": 3} if level == "client" else {"weights": "uniform"}
    result = run(tmp_path, Flat("plain"), workers, privacy=Privacy(level, 2.0, clip=0.5), secure=secure, **options)
    ((rate, noise, steps),) = {tuple(entry) for entries in ledger_of(tmp_path).values() for entry in entries}
    assert (rate, steps) == ((3 / 5, 4) if level == "client" else (1 / 3, 4 * 3))  # 42 or 43 examples per client
    assert result.epsilon == pytest.approx(direct_epsilon(rate, noise, steps), rel=1e-6)
    assert 1.98 < result.epsilon <= 2
    per_step = noise * 0.5 / 3 if level == "client" else 0.05 * noise * 0.5 / (42.2 / 3) / 5**0.5
    assert final_parameters(tmp_path)["weight"].std() == pytest.approx(per_step * steps**0.5, rel=0.03)


@pytest.mark.full
@pytest.mark.parametrize(("level", "stack"), [("example", "off"), ("client", "off"), ("client", "on")])
def test_without_noise_or_clipping_a_private_run_is_plain_fedavg(tmp_path, monkeypatch, level, stack):
    monkeypatch.setattr("weft.privacy.noise.RandomStream.add_noise", lambda *_: None)
    options = {"weights": "uniform", "local_steps": 2, "prox": 0.1, "settings": {"batch": 64}, "workers": 2}
    run(tmp_path / "plain", **options)
    run(tmp_path / "private", privacy=Privacy(level, clip=1e3), stack=stack, **options)
    assert distance(final_parameters(tmp_path / "private"), final_parameters(tmp_path / "plain")) < 1e-9


class ConstantRate(Regression):
    def schedule(self, optimizer, total_steps):
        return None


@pytest.mark.full
def test_server_momentum_over_single_steps_equals_dp_sgd_with_momentum(tmp_path, monkeypatch):
    initialize = RandomStream.__init__
    monkeypatch.setattr(RandomStream, "__init__", lambda self: initialize(self, key=bytes(32)))
    options = {"clients": 1, "privacy": Privacy("example", clip=0.1)}
    run(tmp_path / "client", ConstantRate("sgd"), rounds=1, local_steps=6, **options)
    run(tmp_path / "server", ConstantRate("plain"), rounds=6, local_steps=1, server="momentum", **options)
    assert distance(final_parameters(tmp_path / "server"), final_parameters(tmp_path / "client")) < 1e-9


@pytest.mark.multiprocess
@pytest.mark.parametrize("level", [pytest.param("example", marks=pytest.mark.smoke), "client"])
def test_a_killed_and_resumed_run_counts_the_repeated_rounds(tmp_path, level):
    settings = {"cluster": "local", "save_every": 2, "faults": [kill(0, 4)], "restarts": 0}
    with pytest.raises(MemberFailed):
        run(tmp_path, workers=2, settings=settings, rounds=6, privacy=Privacy(level, 2.0))
    rate, noise, steps = next(iter(ledger_of(tmp_path).values()))[0]
    per_round = 3 if level == "example" else 1
    assert steps == 4 * per_round  # the round in progress was recorded before its exchange

    result = weft.resume(tmp_path, task=Regression("plain"), workers=1)
    assert (result.resumed_at, result.steps) == (2, 4)
    assert "would exceed the privacy budget" in result.ended_early
    assert result.epsilon == pytest.approx(direct_epsilon(rate, noise, 6 * per_round), rel=1e-6)
    assert result.epsilon <= 2


@pytest.mark.full
def test_a_resume_cannot_reset_or_change_the_budget(tmp_path):
    with pytest.raises(MemberFailed):
        run(tmp_path, workers=2, settings={"faults": [raise_error(0, 3)]}, privacy="example")

    def resume(**options):
        return weft.resume(tmp_path, task=Regression("plain"), pattern_options=options)

    for change in ({"privacy": "none"}, {"privacy": {"epsilon": 9}}, {"clients": 4}):
        with pytest.raises(ConfigError, match="cannot change when"):
            resume(**change)
    ledger = (tmp_path / LEDGER).read_text()
    (tmp_path / LEDGER).write_text(ledger[:-9])
    with pytest.raises(RunFolderError, match="is damaged"):
        resume()
    (tmp_path / LEDGER).unlink()
    with pytest.raises(RunFolderError, match="is missing"):
        resume()
    (tmp_path / LEDGER).write_text(ledger)
    assert resume(rounds=50).epsilon <= 3  # less budget is left than this plan assumes


@pytest.mark.full
@pytest.mark.parametrize("level", ["example", "client"])
def test_outputs_outside_the_privacy_accounting_are_withheld_or_labeled(tmp_path, level):
    arguments = ["hospitals", "-p", "federated", "-o", f"privacy={level}", "-o", "sample=3", "-o", "rounds=6"]
    done = weft_command(
        "run", *arguments, "--keep-best", "auc", "--cluster", "inprocess", "--run-dir", str(tmp_path), "--json"
    )
    result, shown = json.loads(done.stdout), " ".join(done.stderr.split())
    assert 2.9 < result["epsilon"] <= 3
    assert result["train_loss"] is None
    assert not [name for name in result if name.startswith("worst_")]
    assert "is protected from" in shown
    assert "used by --keep-best. The reported epsilon does not cover that" in shown
    assert f"epsilon {result['epsilon']:.3f} of 3 spent" in shown
    events = list(read_events(tmp_path / "events.jsonl"))
    assert not [e for e in events if e.kind == "clients" or (e.kind != "eval" and {"loss", "own_loss"} & {*e.values})]
    assert any(e.kind == "rounds" for e in events) == (level == "example")  # the sample of clients is secret
    assert json.loads((tmp_path / "origin.json").read_text())["samples"] == []
    weft_command("report", str(tmp_path), check=True)
    assert f"spent epsilon {result['epsilon']:.3f} of 3" in (tmp_path / "report.html").read_text()
    progress = ProgressObserver()  # what `weft tune` and `weft compare` see
    for event in events:
        progress.on_event(event)
    assert SEVERAL_PRIVATE_RUNS in progress.warnings


def test_private_hospital_records_do_not_influence_each_other(monkeypatch):
    task = Hospitals()
    task.private_data = True
    before = task.data()[0].tensors[0]
    figures = read_records().figures.copy()
    figures[:20] *= 2
    monkeypatch.setattr("weft.tasks.hospitals.read_records", lambda: read_records()._replace(figures=figures))
    assert 0 < (task.data()[0].tensors[0] != before).any(1).sum() <= 20


class Normalized(Regression):
    def __init__(self, track=True):
        super().__init__("plain")
        self.track = track

    def model(self):
        return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8, track_running_stats=self.track), nn.Linear(8, 1))


class Weighted(Regression):
    def loss(self, model, batch):
        x, y = batch
        return ((model(x) - y).square() * y.abs()).sum() / y.abs().sum()

    def num_examples(self, batch):
        return 1000 * float(batch[1].abs().sum())


@pytest.mark.parametrize(
    ("task", "workers", "options"),
    rest_full(
        [
            (Regression(), 2, {"stragglers": 0.3}),
            (Regression(), 1, {"sample": 3, "server": "momentum", "prox": 0.1}),
            (
                Regression(),
                3,
                {"clients": 12, "sample": 6, "devices": weft.Devices("phones", example_s=0.01, over=1.3, spread=0.5)},
            ),
            (Regression(), 2, {"personal": "head", "compress_values": "bf16"}),
            (Weighted(), 2, {}),
            (Normalized(), 2, {}),
        ]
    ),
)
def test_secure_aggregation_equals_the_plain_run(tmp_path, task, workers, options):
    for secure in (False, True):
        run(tmp_path / str(secure), task, workers, secure=secure, **options)
    plain, secure = (final_parameters(tmp_path / name) for name in ("False", "True"))
    assert 0 < max_abs_difference(secure, plain) < 4 * 8 * 64 / 2**31  # rounds x clients x step


@pytest.mark.full
def test_secure_round_with_too_few_clients_leaves_the_model_unchanged(tmp_path):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        options = {"secure": Secure(True, threshold=5), "stragglers": 0.1, "server": "momentum", "rounds": 8}
        run(tmp_path, settings={"save_every": 1, "keep": 8}, **options)
    abandoned = {int(str(each.message).split()[1]) for each in caught if "4 of 5 clients remained" in str(each.message)}
    models = [checkpoint.load(path).parts["worker-0"]["model"] for path in sorted(tmp_path.glob("checkpoints/step-*"))]
    unchanged = {k + 2 for k in range(7) if distance(models[k], models[k + 1]) == 0}
    assert unchanged == abandoned - {1}
    assert 0 < len(unchanged) < 7


class Mixing(Regression):
    def loss(self, model, batch):
        x, y = batch
        return (model(x - x.mean(0)) - y).square().mean()


class Remembering(Regression):
    def loss(self, model, batch):
        self.mean = 0.9 * getattr(self, "mean", 0.0) + 0.1 * float(batch[1].mean())
        return super().loss(model, batch)


class Centering(nn.Linear):
    center = None

    def forward(self, x):
        if self.center is None:
            self.center = x.detach().mean(0)
        return super().forward(x - self.center)


class LazilyCentered(Regression):
    def model(self):
        return Centering(6, 1)


class Mixup(Regression):
    def loss(self, model, batch):
        order, share = torch.randperm(len(batch[0])), float(torch.rand(())) if model.training else 1.0
        return super().loss(model, [share * each + (1 - share) * each[order] for each in batch])


class Squeezing(Regression):
    def loss(self, model, batch):
        return nn.functional.binary_cross_entropy_with_logits(model(batch[0]).squeeze(), batch[1][:, 0].sigmoid())


class Freezing(Regression):
    def loss(self, model, batch):
        model[0].requires_grad_(False)
        return super().loss(model, batch)


class Attending(Regression):
    """It has dropout, weight normalization and a cached mask, none of which depends on other examples."""

    def model(self):
        width = 8 if self.private_data else 9
        return nn.Sequential(
            nn.utils.parametrizations.weight_norm(nn.Linear(6, width)), nn.Dropout(), nn.Linear(width, 1)
        )

    def loss(self, model, batch):
        if not hasattr(self, "mask"):
            self.mask = torch.ones(6)
        return super().loss(model, [nn.functional.dropout(batch[0] * self.mask), batch[1]])


@pytest.mark.full
def test_harmless_randomness_and_caches_are_accepted(tmp_path):
    assert run(tmp_path, Attending(), privacy="example").model(task=Attending())[2].in_features == 8


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("privacy=example privacy.epsilon=0", "privacy.epsilon=0 is invalid"),
        ("privacy=example privacy.epsilon=nan", "privacy.epsilon=nan is invalid"),
        ("privacy=client privacy.delta=0", "privacy.delta=0 is invalid"),
        ("privacy=client privacy.clip=inf", "privacy.clip=inf is invalid"),
        ("privacy.epsilon=2", "has no effect without privacy=example"),
        ("secure.threshold=3", "has no effect without secure=true"),
        ("privacy=example control=true", "control variates"),
        ("privacy=example combine=median", "the accounting assumes a sum"),
        ("privacy=example personal=tune", "without noise"),
        ("privacy=client compress=int8", "beyond the clipping norm"),
        ("privacy=client weights=examples", "outweigh the noise"),
        ("privacy=client stragglers=0.2", "sampled independently"),
        ("secure=true combine=krum", "needs the individual updates"),
        ("secure=true compress=bf16", "would break their sum"),
    ],
)
def test_bad_options_are_rejected_with_the_reason(options, message):
    with pytest.raises(ConfigError, match=message):
        registry.build("federated", parse_assignments(options.split(), "pattern"))


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "options", "message"),
    [
        (None, {"privacy": Privacy("example", delta=0.01)}, "too large for 211 training examples"),
        (None, {"privacy": Privacy("client", delta=0.2)}, "too large for 5 clients"),
        (None, {"secure": Secure(True, threshold=6)}, "can never be met"),
        (None, {"secure": Secure(True, threshold=2)}, "unmask a single update"),
        (None, {"secure": True, "clients": 2}, "needs 3 to 256 clients"),
        (None, {"secure": True, "stragglers": 0.6}, "every round would be abandoned"),
        (None, {"secure": Secure(True, range=1e-4)}, "would overflow secure aggregation"),
        (Normalized(), {"privacy": "client"}, "running buffers"),
        (Normalized(track=False), {"privacy": "example"}, "mixes the examples"),
        (Mixing(), {"privacy": "example"}, "mixes the examples"),
        (Remembering(), {"privacy": "client"}, "changes .*mean"),
        (LazilyCentered(), {"privacy": "client"}, "changes model.center"),
        (Mixup(), {"privacy": "example"}, "mixes the examples"),
        (Squeezing(), {"privacy": "example"}, "one example at a time"),
        (Freezing(), {"privacy": "example"}, "still add noise"),
    ],
)
def test_invalid_privacy_setup_fails_before_any_checkpoint(tmp_path, task, options, message):
    with pytest.raises(weft.WeftError, match=message):
        run(tmp_path, task, **options)
    assert not list(tmp_path.glob("checkpoints/step-*"))


class OwnSGD(torch.optim.SGD):
    pass


class WithOwnOptimizer(Regression):
    def optimizer(self, params):
        return OwnSGD(params, lr=0.05)


def test_every_client_of_a_round_uses_that_rounds_learning_rate(tmp_path):
    run(tmp_path / "known")
    run(tmp_path / "own", WithOwnOptimizer())
    assert distance(final_parameters(tmp_path / "own"), final_parameters(tmp_path / "known")) < 1e-12
