"""Real sites compute what the simulator computes, and each site decides what leaves it."""

from __future__ import annotations

import hashlib
import json

import dp_accounting
import msgspec
import pytest
import safetensors.torch
import torch
from tests.support.patterns.sites import NAMES, Clinic
from tests.support.reference import distance
from tests.support.tiers import rest_full
from tests.support.training import EQUAL, train

from weft import Federated, Privacy, Secure
from weft.errors import ConfigError, RunFolderError
from weft.privacy.accounting import Mechanism
from weft.privacy.secure_sum.messages import MaskedInput, Unmasking
from weft.privacy.secure_sum.server import RoundAbandoned
from weft.sites import messages
from weft.sites.messages import Answer, Metrics, Update
from weft.storage.run_folder import LEDGER

ROUNDS = 3


def simulated(tmp_path, pattern, task=None):
    return train(tmp_path / "simulated", task or Clinic(), 1, pattern=pattern, steps=None, batch=16)


def private(epsilon=2.0, **options):
    return Federated(rounds=ROUNDS, privacy=Privacy("example", epsilon), **options)


@pytest.mark.parametrize(
    ("options", "norm"),
    rest_full(
        [
            ({"prox": 0.1, "server": "adam", "compress": "topk:0.1"}, False),
            ({"local_epochs": 2}, True),
            ({"sample": 2, "weights": "uniform", "local_steps": 5, "server": "momentum"}, False),
            ({"combine": "median", "compress_values": "int8"}, False),
            *(({"compress": codec}, False) for codec in ("bf16", "int8", "qsgd", "sign", "randomk:0.1")),
            ({"secure": True, "compress_values": "bf16"}, False),
            ({"secure": True}, True),
        ]
    ),
)
def test_sites_reach_the_parameters_of_the_simulation(tmp_path, consortium, options, norm):
    pattern = Federated(rounds=ROUNDS, **options)
    consortium.serve(pattern, Clinic(norm=norm))
    consortium.train(1)
    consortium.start_site("north", {"norm": norm})  # a restart loses nothing, not even the codec's residual
    consortium.ask({"north": consortium.server.offer})
    assert distance(consortium.train(ROUNDS - 1), simulated(tmp_path, pattern, Clinic(norm=norm))) <= EQUAL
    assert not consortium.warnings


@pytest.mark.parametrize("options", rest_full([{}, {"compress": "sign"}, {"secure": True}]))
def test_a_forbidden_tensor_or_metric_never_leaves_the_site(consortium, options):
    consortium.start_site("east", withhold_tensors=["0.w*"], share_metrics=["loss"])
    consortium.start_site("north", share_tensors=["4.*"])
    consortium.start_site("west", share_tensors=["*.bias"], withhold_tensors=["4.bias"])
    consortium.serve(Federated(rounds=ROUNDS, **options))
    before, after = consortium.train(0), consortium.train(ROUNDS)
    assert [name for name in before if torch.equal(before[name], after[name])] == (
        list(before) if options.get("secure") else ["0.weight"]
    )
    assert list(consortium.server.evaluate(consortium.ask, NAMES)) == ["loss"]

    allowed = {"east": {"0.bias", "4.weight", "4.bias"}, "north": {"4.weight", "4.bias"}, "west": {"0.bias"}}
    for name, data in consortium.sent:
        match messages.decode_answer(data).body:
            case Update(tensors=tensors, loss=loss):
                assert (safetensors.torch.load(tensors).keys(), loss) == (allowed[name], 0)
            case Metrics(values=values):
                assert list(values) == ["loss"] * (name == "east")
    for name in NAMES:
        log = [json.loads(line) for line in (consortium.folder / f"{name}.state/sent.jsonl").read_text().splitlines()]
        assert [e["sha256"] for e in log] == [hashlib.sha256(d).hexdigest() for by, d in consortium.sent if by == name]
        assert {tensor for entry in log for tensor in entry.get("details", {}).get("tensors", ())} == allowed[name]


@pytest.mark.parametrize(
    ("rules", "pattern", "reason"),
    rest_full(
        [
            ({"privacy_epsilon": 2}, Federated(rounds=1), "demands example-level privacy"),
            ({"privacy_epsilon": 2}, Federated(rounds=1, privacy="client"), "asks for privacy=client"),
            ({"privacy_epsilon": 2}, private(2.1), "exceeds the site's budget of 2"),
            ({"privacy_epsilon": 2, "privacy_delta": 1e-7}, private(2), "at delta 1e-07"),
            ({"secure_threshold": 3}, Federated(rounds=1), "demands secure aggregation"),
            ({"secure_threshold": 3}, Federated(rounds=1, secure=Secure(True, 2)), "at least 3 sites"),
            ({"min_update_examples": 17}, Federated(rounds=1, local_steps=1), "at least 17 different examples"),
            ({"min_update_examples": 26}, Federated(rounds=1, local_epochs=9), "at least 26 different examples"),
            ({"task_options": {"width": 9}}, Federated(rounds=1), "'0.weight' is trainable float64 (9, 6) at the site"),
            ({"task_options": {"dropout": 0.5}}, Federated(rounds=1), "differs from the server in model.3.p."),
            ({"task_options": {"fails": True}}, Federated(rounds=1), "The details stay there"),
            ({"withhold_tensors": ["0.wieght"]}, Federated(rounds=1), "The details stay there"),
        ]
    ),
)
def test_a_site_turns_down_what_its_file_does_not_allow(consortium, rules, pattern, reason):
    consortium.start_site("north", **rules)
    consortium.serve(pattern)
    assert consortium.present == ["east", "west"]
    assert consortium.sites["north"].failure is not None
    assert reason in consortium.warnings[0]
    assert not any(b"4711" in data for _, data in consortium.sent)
    (answer,) = consortium.ask({"north": consortium.server._requests(NAMES)["north"]}).values()  # even if asked anyway
    assert isinstance(answer.body, messages.Declined)


def test_a_site_turns_down_another_task(consortium):
    class Clinic2(Clinic):
        pass

    consortium.serve(Federated(rounds=1), Clinic2())
    assert consortium.present == []
    assert "differs from the server's (Clinic2" in consortium.warnings[0]


@pytest.mark.full
@pytest.mark.parametrize("secure", [False, True])
def test_a_repeated_request_spends_nothing_and_the_budget_outlives_the_run(consortium, secure):
    def restart_north():
        consortium.start_site("north", privacy_epsilon=2.5)

    restart_north()
    consortium.serve(private(secure=secure))
    first = consortium.train(1)
    restart_north()
    consortium.serve(private(secure=secure))  # the server lost its checkpoint, and asks for round 1 again
    assert distance(consortium.train(1), first) == 0
    consortium.train(ROUNDS - 1)
    consortium.server.evaluate(consortium.ask, NAMES)
    spent = []
    for site in consortium.sites.values():
        (((rate, noise), steps),) = site.state.ledger.history("run 1").items()
        assert steps == ROUNDS / rate
        event = dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(noise))
        spent.append(dp_accounting.pld.PLDAccountant().compose(event, steps).get_epsilon(1e-5))
    assert consortium.server.epsilon == pytest.approx(max(spent), rel=1e-4)

    consortium.serve(private(secure=secure))  # round 1 once more, which is no longer stored
    with pytest.raises(RoundAbandoned):
        consortium.train(1)
    assert consortium.server.out_of_budget == {*NAMES}
    consortium.serve(private(), run="run 2")
    assert consortium.present == ["east", "west"]
    assert "Earlier runs have spent 2 of it" in consortium.warnings[-1]
    (consortium.folder / "north.state" / LEDGER).unlink()
    with pytest.raises(RunFolderError, match="is missing"):
        restart_north()


@pytest.mark.full
@pytest.mark.parametrize("secure", [False, Secure(True, 2)])
def test_the_server_adds_client_level_noise_once_and_ignores_who_replied(consortium, secure):
    server = consortium.serve(Federated(rounds=1, sample=2, privacy=Privacy("client", clip=1e-3), secure=secure))
    before = consortium.train(0)
    server.train(consortium.ask, NAMES[:2], lambda: Mechanism(2 / 3, 50.0))
    moved = torch.cat([(after - before[name]).flatten() for name, after in consortium.train(0).items()])
    assert moved.std() == pytest.approx(50 * 1e-3 / 2, rel=0.1)
    assert [ready.examples for ready in server.sites.values()] == [0, 0, 0]


def with_tensors(change):
    def changed(update):
        return msgspec.structs.replace(
            update, tensors=safetensors.torch.save(change(safetensors.torch.load(update.tensors)))
        )

    return changed


BAD_UPDATES = {
    "cannot be read": lambda update: msgspec.structs.replace(update, tensors=update.tensors[:-1]),
    "does not belong to this round": lambda update: msgspec.structs.replace(update, round=7),
    "not positive": lambda update: msgspec.structs.replace(update, weight=-1.0),
    "non-finite": with_tensors(lambda found: found | {"4.bias": found["4.bias"] * torch.nan}),
    "wrong shape": with_tensors(lambda found: found | {"0.bias": found["4.bias"].clone()}),
    "such as 'extra'": with_tensors(lambda found: found | {"extra": torch.ones(1)}),
    "cannot be decoded": with_tensors(lambda found: found | {"compressed part 0": torch.ones(3, dtype=torch.uint8)}),
}


def test_a_bad_update_is_dropped_and_reported(consortium):
    pattern = Federated(rounds=1, compress="topk:0.1")
    consortium.serve(pattern)
    consortium.change = lambda name, answer: None if name == "west" else answer
    without = consortium.train(1)
    for reason, spoil in BAD_UPDATES.items():
        consortium.change = lambda name, answer: answer
        consortium.serve(pattern)
        consortium.change = lambda name, answer, spoil=spoil: Answer(spoil(answer.body)) if name == "west" else answer
        assert distance(consortium.train(1), without) == 0
        assert "dropped the update of site west" in consortium.warnings[-1]
        assert reason in consortium.warnings[-1]


@pytest.mark.full
def test_a_round_without_a_quorum_leaves_the_model_unchanged(consortium):
    consortium.serve(Federated(rounds=1, compress_values="int8"), Clinic(norm=True))
    before = consortium.train(0)
    consortium.change = lambda name, answer: answer if name == "west" else None
    with pytest.raises(RoundAbandoned, match="2 are required"):
        consortium.train(1)
    assert distance(consortium.train(0), before) == 0


@pytest.mark.full
def test_a_site_unmasks_a_round_for_one_set_of_survivors_only(consortium):
    pattern = Federated(rounds=1, secure=Secure(True, 2))
    consortium.serve(pattern)
    consortium.train(1)
    consortium.start_site("east")
    consortium.serve(pattern)
    consortium.sent.clear()
    consortium.change = lambda name, answer: None if name == "west" and isinstance(answer.body, MaskedInput) else answer
    with pytest.raises(RoundAbandoned):  # the difference between the two sums would be the update of west
        consortium.train(1)
    assert not any(isinstance(messages.decode_answer(data).body, Unmasking) for _, data in consortium.sent)


@pytest.mark.full
def test_a_site_masks_only_with_the_sites_in_its_own_roster(consortium):
    consortium.serve(Federated(rounds=1, secure=True))
    (consortium.folder / "west.key.pub").unlink()
    with pytest.raises(RoundAbandoned):
        consortium.train(1)
    assert "not in this site's roster" in consortium.warnings[0]


@pytest.mark.parametrize("options", [{"control": True}, {"personal": "ditto"}, {"clients": 3}, {"stragglers": 0.5}])
def test_options_of_the_simulator_are_rejected(consortium, options):
    with pytest.raises(ConfigError, match="is not supported between real sites, because"):
        consortium.make_server(Federated(rounds=1, **options))


@pytest.mark.full
def test_a_secure_sum_never_consists_of_the_only_site_that_shares_a_tensor(consortium):
    for name in NAMES[1:]:
        consortium.start_site(name, withhold_tensors=["0.weight"])
    consortium.serve(Federated(rounds=1, secure=True))
    before, after = consortium.train(0), consortium.train(1)
    assert [name for name in before if torch.equal(before[name], after[name])] == ["0.weight"]


class Measuring(Clinic):
    def example_length(self, example):
        return 1


class Unsuitable(Clinic):
    def after_update(self, model, step):
        pass


def test_a_new_site_does_not_blame_an_earlier_version_for_an_unused_hook(consortium):
    consortium.start_site("east", task=Measuring)
    server = consortium.make_server(Federated(rounds=1), Measuring())
    consortium.ask({"east": server.offer})
    assert consortium.sites["east"].failure is None
    assert "earlier version" not in consortium.log("east")
    assert "does not group examples by length" in consortium.log("east")


def test_a_site_rejects_an_unsuitable_hook(consortium):
    consortium.start_site("east", task=Unsuitable)
    server = consortium.make_server(Federated(rounds=1), Unsuitable())
    consortium.ask({"east": server.offer})
    assert "Rename it" in str(consortium.sites["east"].failure)
