"""Sites compare what the task declares as shared, and tell their own operators what they did not compare."""

import enum
import json
import logging
import math
from dataclasses import dataclass

import msgspec
import numpy as np
import pytest
import torch
from tests.support.patterns.sites import NAMES, Clinic
from torch.utils.data import Subset, TensorDataset

import weft
from weft.sites import encodings, messages, shared_attributes
from weft.sites.shared_attributes import NotComparable
from weft.tasks.hospitals import Hospitals

LOGGER = logging.getLogger(__name__)  # its maps and lists are not the user's
PATTERN = weft.Federated(rounds=1)


class Undeclared(Clinic):
    """``odd`` names the attribute in which a site differs."""

    metric_goals = {"loss": "min"}

    def __init__(self, site: int = -1, odd: str = ""):
        super().__init__(site, width=4)
        self.odd = odd
        self.polarity = {"neg": -1, "pos": 1 + (odd == "polarity")}
        self.tags = None

    def data(self):
        train, validation = super().data()
        self.tags = {"OUTSIDE": 0, "PAD": -100 + (self.odd == "tags")}
        if self.odd != "missing":
            train.class_ids = ["C50", "C61"][:: -1 if self.odd == "class_ids" else 1]
        return train, validation


class Declaring(Undeclared):
    shared_attributes = weft.Shared("polarity", "tags", "train_set.class_ids")

    def __init__(self, site: int = -1, odd: str = ""):
        super().__init__(site, odd)
        if odd == "declaration":
            self.shared_attributes = weft.Shared("polarity", "tags")


class Released(Undeclared):
    shared_attributes = ("tags", "sex")


def offer_to(consortium, name, task, odd="", **rules):
    """Start a site. Return the reason for which it declines or is not admitted, or ""."""
    consortium.start_site(name, {"odd": odd}, task, **rules)
    answer = consortium.ask({name: consortium.server.offer})[name]
    why = consortium.server.admit(name, answer)
    return answer.body.reason if isinstance(answer.body, messages.Declined) else why


@pytest.mark.parametrize(
    ("odd", "reason"),
    [
        pytest.param("tags", "differs from site east in tags.", marks=pytest.mark.ci),
        pytest.param("class_ids", "differs from site east in train_set.class_ids.", marks=pytest.mark.full),
        pytest.param("polarity", "differs from the server in polarity.", marks=pytest.mark.full),
        pytest.param("missing", "TensorDataset has no 'class_ids'", marks=pytest.mark.full),
        pytest.param("declaration", "the server declares train_set.class_ids as shared", marks=pytest.mark.full),
    ],
)
def test_a_site_that_differs_in_a_declared_attribute_cannot_take_part(consortium, odd, reason):
    consortium.make_server(PATTERN, Declaring())
    assert offer_to(consortium, "east", Declaring) == ""
    assert reason in offer_to(consortium, "north", Declaring, odd)
    assert offer_to(consortium, "west", Declaring) == ""

    log = consortium.log("east")
    assert "compared with the server: polarity, NAMES, the model's settings" in log
    assert "compared with the other sites: tags, train_set.class_ids" in log
    assert "not compared" not in log
    told = "".join([log, consortium.log("north"), *consortium.warnings]).encode()
    sent = b"".join(data for _, data in consortium.sent)
    guessable = consortium.sites["east"].trainer.agreement.private.values()
    assert not any(secret in told + sent for secret in (b"OUTSIDE", b"C50", *guessable))


@pytest.mark.full
def test_a_declared_comparison_is_never_skipped(consortium, tmp_path):
    server = consortium.make_server(PATTERN, Declaring())
    assert offer_to(consortium, "east", Declaring) == ""
    assert "Set roster" in offer_to(consortium, "north", Declaring, roster="")

    (tmp_path / "partial").mkdir()
    for name in ("north", "west"):
        (tmp_path / "partial" / f"{name}.pub").write_bytes((tmp_path / f"{name}.key.pub").read_bytes())
    why = offer_to(consortium, "north", Declaring, roster=str(tmp_path / "partial"))
    assert "cannot be compared with site east in tags, train_set.class_ids" in why

    # An earlier release ignores the declaration, at a site or at the server.
    assert "Upgrade Weft" in server.admit("west", messages.Answer(messages.Ready(10, 1.0, [], [], False)))
    server.offer = msgspec.structs.replace(server.offer, encodings={})
    assert "version of Weft" in offer_to(consortium, "west", Declaring)


@pytest.mark.parametrize(
    "task", [pytest.param(Undeclared, marks=pytest.mark.ci), pytest.param(Released, marks=pytest.mark.full)]
)
def test_only_the_operator_learns_what_was_not_compared(consortium, task):
    consortium.make_server(PATTERN, task())
    assert offer_to(consortium, "east", task) == ""
    assert offer_to(consortium, "north", task, "tags") == ""
    log = consortium.log("north")
    assert "were not compared: self.polarity, self.tags, train_set.class_ids. " in log
    assert "weft.Shared('polarity')" in log
    assert ("declares nothing" in log) == (task is Released)
    assert not any(name in data for _, data in consortium.sent for name in (b"polarity", b"tags", b"class_ids"))
    assert not consortium.warnings


@pytest.mark.full
def test_a_built_in_task_gets_no_advice_to_declare(consortium):
    server = consortium.make_server(PATTERN, Hospitals())
    consortium._start("east", "hospitals", {}, {})
    consortium.sites["east"].accept(server.offer)
    assert list(consortium.sites["east"].trainer.agreement.warnings()) == [encodings.UNVERIFIED]


class Records(TensorDataset):
    pass


def test_each_map_or_list_is_named_once_and_the_parts_of_libraries_are_not():
    task = Clinic()
    task.local_attributes = ["patients", "SIZES"]
    task.patients = [7, 9]
    task.transforms = [abs, round]
    task.mean = np.zeros(7)
    task.targets = np.zeros(4)  # one per record
    records = Records(torch.zeros(4))
    records.patients = task.patients
    records.codes = {"a": 10, "b": 20}
    model = torch.nn.Sequential(torch.nn.Conv2d(1, 1, 1))
    model.anchors = (8, 16)
    search = encodings.Search(task, model, (Subset(records, [0, 1]), Subset(records, [2, 3])))
    assert search.not_compared([]) == ["self.mean", "train_set.dataset.codes", "model.anchors"]
    assert search.not_compared([records.codes]) == ["self.mean", "model.anchors"]


@dataclass
class Scale:
    mean: float


def digest(value, name="value", local=()):
    task = Clinic()
    task.value = value
    task.any_name = weft.Shared(name)
    task.local_attributes = local
    return shared_attributes.site_digests(shared_attributes.site_values(task, torch.nn.Identity(), ([], [])))


@pytest.mark.parametrize(
    ("value", "same", "other"),
    [
        ({"neg": -1, "pos": 1}, {np.str_("pos"): np.int8(1), "neg": -1.0}, {"neg": 1, "pos": -1}),
        ([3, 7], torch.tensor([3, 7]), [7, 3]),
        ((math.nan, 0.5), np.array([math.nan, 0.5]), (math.nan, 0.5 + 1e-16)),
        (np.arange(5000), range(5000), np.where(np.arange(5000) == 2500, 0, np.arange(5000))),
        (2**53 + 1, np.int64(2**53 + 1), 2**53),
        ({1, 9}, frozenset([9, 1]), [1, 9]),
        ({1: "a"}, {1: "a"}, {"1": "a"}),
        (Scale(1.5), Scale(1.5), Scale(2.5)),
        (enum.IntEnum("Label", "a b"), enum.IntEnum("Label", "a b"), enum.IntEnum("Label", "b a")),
        tuple(weft.data.Schema(dict.fromkeys(names, int)) for names in ("ab", "ab", "ba")),
    ],
)
def test_declared_values_are_compared_by_content(value, same, other):
    assert digest(value) == digest(same)
    assert digest(value) != digest(other)


@pytest.mark.full
def test_the_labels_of_a_pandas_table_are_compared():
    import pandas as pd

    tables = [pd.DataFrame({"mean": [1, 2]}, index=list(index)) for index in ("ab", "ab", "ba")]
    assert digest(tables[0]) == digest(tables[1]) != digest(tables[2])


def test_a_dotted_name_follows_keys_indices_and_attributes():
    first, second, third = ({"age": [Scale(mean)], "rest": rest} for mean, rest in [(1, 1), (1, 2), (2, 1)])
    name = "self.value.age.0.mean"
    assert digest(first, name) == digest(second, name) != digest(third, name)


def test_a_declaration_that_cannot_be_followed_is_an_error():
    cycle = []
    cycle.append(cycle)
    for arguments, message in [
        ((1, "valeu"), "Clinic has no 'valeu'"),
        (([1], "value.1"), "list has no '1'"),
        (({"a": object()},), "its object cannot be compared"),
        ((abs,), "cannot be compared"),
        ((cycle,), "its list cannot be compared"),
        ((1, "value", ["self.value"]), "local_attributes"),
    ]:
        with pytest.raises(NotComparable, match=message):
            digest(*arguments)
    for name in (["labels"], "", "train_set."):
        with pytest.raises(weft.TaskError, match="Pass each name as a string"):
            weft.Shared(name)


def test_the_server_evaluates_no_property_of_the_task():
    class Lazy(Clinic):
        shared_attributes = weft.Shared("labels", "width")

        @property
        def labels(self):
            pytest.fail("The server has no data.")

    digests = shared_attributes.server_digests(Lazy(), torch.nn.Identity())
    assert list(map(bool, digests.values())) == [False, True]


class Blind(Clinic):
    """Its updates do not depend on the data, although its loss and its examples do."""

    def __init__(self, site: int = -1, shift: float = 0.0):
        super().__init__(site, width=4)
        self.shift = shift

    def data(self):
        return [TensorDataset(*(tensor + self.shift for tensor in part.tensors)) for part in super().data()]

    def loss(self, model, batch):
        return model(torch.ones_like(batch[0])).square().mean() + batch[1].mean()


@pytest.mark.ci
def test_no_finding_witness_or_fingerprint_leaves_a_site(consortium):
    """Anything that is computed from the examples or the loss would differ between the two runs."""
    runs = []
    for shift in (0.0, 1.0):
        consortium.sent.clear()
        for name in NAMES:
            consortium.start_site(name, {"shift": shift}, Blind, state=str(consortium.folder / f"{name}{shift}"))
        server = consortium.serve(weft.Federated(rounds=2), Blind())
        consortium.train(1)
        consortium.start_site("east", {"shift": shift}, Blind, state=str(consortium.folder / f"east{shift}"))
        assert not server.admit("east", consortium.ask({"east": server.offer})["east"])
        consortium.train(1)
        server.evaluate(consortium.ask, NAMES)
        consortium.ask(server.final_requests(NAMES))
        runs.append(list(consortium.sent))
    assert runs[0] == runs[1]

    bodies = [msgspec.msgpack.decode(data)["body"] for _, data in runs[0]]
    assert {body["type"] for body in bodies} == {"Ready", "Update", "Metrics", "Done"}
    text = json.dumps(bodies, default=len).replace("is_verified", "")
    assert not any(word in text for word in ("verified", "witness", "fingerprint"))
