"""A site's budget cannot be bypassed or wasted, and the site learns what became of its updates."""

import shutil
from pathlib import Path
from typing import get_args, get_type_hints

import msgspec
import pytest
import safetensors.torch
from tests.support.patterns.sepsis import HOSPITALS, Guessing, write_hospitals
from tests.support.patterns.sites import NAMES
from tests.support.reference import distance

from weft import Federated, Privacy, Secure
from weft.errors import ConfigError
from weft.privacy.accounting import Mechanism
from weft.privacy.secure_sum.messages import MaskedInput
from weft.privacy.secure_sum.server import RoundAbandoned
from weft.sites.messages import Answer, Update
from weft.sites.site_file import SiteFile
from weft.sites.site_state import DATA_SPLIT, SiteState


def train_alone(consortium, run, seed, **rules):
    """Restart north, let it train one round, and return the indices of its training records."""
    consortium.start_hospital("north", Guessing, share_metrics=["loss"], **rules)
    pattern = Federated(rounds=4, privacy=Privacy("example", 0.4))
    server = consortium.make_server(pattern, Guessing(), run, seed=seed, quorum=1)
    assert not server.admit("north", consortium.ask({"north": server.offer})["north"])
    server.train(consortium.ask, ["north"])
    return {*consortium.sites["north"].trainer.batches.dataset.indices}


@pytest.mark.full
def test_the_split_of_a_site_with_a_budget_ignores_the_servers_seed(tmp_path, consortium):
    write_hospitals(tmp_path)
    splits = [train_alone(consortium, f"run {seed}", seed, privacy_epsilon=1) for seed in range(3)]
    assert splits[0] == splits[1] == splits[2]
    assert "does not cover the shared metrics (loss)" in consortium.log("north")
    assert "split the data differently" not in consortium.log("north")

    write_hospitals(tmp_path, {"north": HOSPITALS["west"]})
    train_alone(consortium, "with new records", 0, privacy_epsilon=1)
    assert "split the data differently" in consortium.log("north")


@pytest.mark.full
def test_a_run_that_began_with_the_servers_seed_keeps_its_split(tmp_path, consortium):
    write_hospitals(tmp_path)
    before = [train_alone(consortium, f"run {seed}", seed) for seed in range(2)]
    assert before[0] != before[1]
    assert not (tmp_path / "north.state" / DATA_SPLIT).exists()
    assert [train_alone(consortium, f"run {seed}", seed, privacy_epsilon=1) for seed in range(2)] == before
    assert "split the data differently" in consortium.log("north")


@pytest.mark.parametrize(
    ("move", "key"), [(shutil.move, "new.key"), (shutil.copy, "new.key"), (shutil.move, "keys/north.pem")]
)
def test_a_renamed_key_does_not_reset_the_budget(tmp_path, consortium, move, key):
    def read(key, more=""):
        (tmp_path / "site.toml").write_text(f'task = "t.py"\nprivacy_epsilon = 1\nkey = "{key}"\n{more}')
        return SiteFile.read(tmp_path / "site.toml")

    state = SiteState(tmp_path / "north.state")
    state.ledger.charge({"run": (Mechanism(0.1, 2.0), 5)})
    state.close()
    assert read("north.key").state == "north.state"
    assert read("west.key").state == "west.state"  # another site on this machine

    (tmp_path / "keys").mkdir()
    move(tmp_path / "north.key", tmp_path / key)
    with pytest.raises(ConfigError, match=r'set state = "north\.state"'):
        read(key)
    assert read(key, 'state = "north.state"').state == "north.state"


@pytest.mark.full
@pytest.mark.parametrize("secure", [Secure(), Secure(True, 2)])
def test_a_site_whose_updates_are_late_stops_spending(tmp_path, consortium, secure):
    def restart(**rules):
        consortium.start_site("west", model_dir=str(tmp_path / "models"), **rules)
        assert not server.admit("west", consortium.ask({"west": server.offer})["west"])

    def lose_updates(name, answer):
        return None if name == "west" and isinstance(answer.body, Update | MaskedInput) else answer

    server = consortium.serve(Federated(rounds=8, privacy="example", secure=secure))
    consortium.train(1)
    consortium.change = lose_updates
    consortium.train(2)
    restart()
    consortium.train(4)
    assert consortium.sites["west"].state.ledger.releases == 1 + 3
    assert server.out_of_budget == {"west"}
    assert "round 1: the server used the update" in consortium.log("west")
    assert "round 4: the server did not use the update, because it did not arrive" in consortium.log("west")
    assert "stops spending" in consortium.log("west")

    consortium.change = lambda name, answer: answer
    restart(max_unused_updates=4)
    final = consortium.train(1)
    consortium.ask(server.final_requests(NAMES))
    assert server.updates == {"east": 8, "north": 8, "west": 2}
    assert consortium.log("east").count("the server used the update") == 8
    assert distance(safetensors.torch.load_file(tmp_path / "models" / "run_1.safetensors"), final) == 0


@pytest.mark.full
def test_two_updates_are_not_summed_and_the_site_with_a_missing_value_is_told(consortium):
    server = consortium.serve(Federated(rounds=1, secure=True))
    consortium.sites["west"].trainer.batches.tensors[0][31, 2] = float("nan")
    with pytest.raises(RoundAbandoned, match="3 are required"):
        consortium.train(1)
    consortium.ask(server.final_requests(NAMES, "too few sites"))
    assert "In training example 31, the batch contains NaN" in consortium.log("west")
    assert "trained" not in consortium.log("west")
    assert "too few sites completed the round" in consortium.log("east")
    assert not any(b"Unmasking" in data or b"example 31" in data for _, data in consortium.sent)


@pytest.mark.parametrize("option", ["kind", "pattern", "within", "server"])
def test_a_server_cannot_make_a_site_import_a_pattern(consortium, tmp_path, option):
    (tmp_path / "mine.py").write_text("open(__file__ + '.imported', 'w').close()")
    consortium.start_site("north")
    offer = consortium.make_server(Federated(rounds=1)).offer
    offer = msgspec.structs.replace(offer, options=offer.options | {option: f"{tmp_path / 'mine.py'}:Mine"})
    assert option in consortium.ask({"north": offer})["north"].body.reason
    assert not (tmp_path / "mine.py.imported").exists()


def test_another_protocol_version_is_named(consortium):
    consortium.start_site("north")
    offer = msgspec.structs.replace(consortium.make_server(Federated(rounds=1)).offer, version=1)
    assert "protocol version 1, but the site uses version 2" in consortium.ask({"north": offer})["north"].body.reason


def test_the_threat_model_lists_every_message_that_leaves_a_site():
    page = (Path(__file__).parents[2] / "docs" / "privacy.md").read_text()
    kinds = get_args(get_type_hints(Answer)["body"])
    assert [kind for kind in kinds if f"`{kind.__name__}`" not in page] == []
