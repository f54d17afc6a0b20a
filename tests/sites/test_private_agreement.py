"""A private site's answer to an offer depends only on what the task declares or the server has too."""

import msgspec
import pytest
import torch
from tests.support.patterns.sepsis import Declared, write_hospitals
from tests.support.patterns.sites import Clinic

import weft
from weft.sites import encodings, messages

pytestmark = pytest.mark.full

PRIVATE = weft.Federated(rounds=1, privacy="example")


class Vocabulary:
    def get_vocab(self):
        return {"yes": 0, "no": 1}


class Imputer:
    def fit(self):
        return self


class Notes(Clinic):
    """``finding`` stands for one record, and ``use`` names what the task makes of it."""

    def __init__(self, site: int = -1, finding: str = "", use: str = ""):
        super().__init__(site, width=4)
        self.finding = finding
        self.use = use
        self.tokenizer = Vocabulary()
        self.stages = ["early", "late"]

    def data(self):
        train, validation = super().data()
        self.documents = train.documents = ["flu", self.finding]  # with a duplicate, this is no label map
        setattr(train, self.finding, ["mild", "severe"])
        if self.finding == "gout":
            self.imputer = Imputer().fit()
        if self.use == "stages":
            self.stages = ["early", self.finding]
        return train, validation

    def model(self):
        if self.use == "shape":
            self.width += len(self.finding)
        model = super().model()
        if self.finding:
            model.longest = len(self.finding)
        if self.use == "tensor":
            model.register_buffer(self.finding, torch.zeros(1))
        return model

    def evaluate(self, model, batch):
        count = len(batch[0])
        squares = (self.loss(model, batch) * count, count)
        return {"loss": squares, "squares": squares, "rows": (count, count), f"error_{self.finding}": squares}

    def summarise(self, totals):
        means = super().summarise(totals)
        return means | {"rmse": means["squares"] ** 0.5, "percent": 100 * means["rows"]}


class Declaring(Notes):
    shared_attributes = weft.Shared("documents")


def answer_of(consortium, name, finding, use="", **rules):
    consortium.start_site(name, {"finding": finding, "use": use}, type(consortium.server.task), **rules)
    return consortium.ask({name: consortium.server.offer})[name]


@pytest.mark.parametrize("level", ["example", "client"])
def test_the_answer_does_not_depend_on_a_record(consortium, level):
    server = consortium.make_server(weft.Federated(rounds=1, privacy=level), Notes())
    for finding in ("flu", "gout", "mumps"):
        assert not server.admit("east", answer_of(consortium, "east", finding))
    assert len({*consortium.sent}) == 1
    assert not server.admit("north", answer_of(consortium, "north", "gout"))
    assert not consortium.warnings

    log = consortium.log("north")
    assert "which the server lacks: self.documents, train_set.gout, model.longest. " in log
    assert "weft.Shared" in log
    assert "compared with the other sites" not in log


class Annotated(Declared):
    def data(self):
        self.documents = ["flu", "flu" if self.files.endswith("east") else "gout"]
        return super().data()


def test_only_the_operator_learns_whether_the_records_look_like_a_label_map(consortium, tmp_path):
    write_hospitals(tmp_path)
    server = consortium.make_server(PRIVATE, Annotated())
    for name in ("east", "north"):
        consortium.start_hospital(name, Annotated)
        assert consortium.ask({name: server.offer})[name].body.is_verified
        assert (encodings.UNVERIFIED in consortium.log(name)) == (name == "north")


@pytest.mark.parametrize(("use", "detail"), [("shape", "(9, 6)"), ("tensor", "'mumps'"), ("stages", "self.stages")])
def test_a_refusal_does_not_describe_the_sites_value(consortium, use, detail):
    consortium.make_server(PRIVATE, Notes())
    first, second = (answer_of(consortium, "east", finding, use) for finding in ("gout", "mumps"))
    assert first == second
    assert "differs from the server" in first.body.reason
    assert detail in consortium.sites["east"].failure.message


def test_only_the_sums_that_the_server_needs_are_named(consortium):
    server = consortium.make_server(PRIVATE, Notes())
    answer = answer_of(consortium, "east", "gout", share_metrics=["rmse"])
    assert {*answer.body.sums} == {"loss", "squares", "rows"}
    assert not server.admit("east", answer)

    x, y = Clinic().data()[1].tensors
    expected = (server.model.eval()(x.double()) - y).square().mean().sqrt().item()
    assert server.evaluate(consortium.ask, ["east"])["rmse"] == pytest.approx(expected)


def test_a_declared_value_is_compared_between_private_sites(consortium):
    server = consortium.make_server(PRIVATE, Declaring())
    assert not server.admit("east", answer_of(consortium, "east", "gout"))
    assert not server.admit("west", answer_of(consortium, "west", "gout"))
    assert "differs from site east in documents" in server.admit("north", answer_of(consortium, "north", "mumps"))
    assert "which the server lacks: train_set.gout, model.longest. " in consortium.log("east")
    assert not consortium.warnings


def test_an_older_site_that_sends_undeclared_digests_joins_with_a_warning(consortium):
    server = consortium.make_server(PRIVATE, Notes())
    answer = answer_of(consortium, "east", "gout")
    older = msgspec.structs.replace(answer.body, encodings={"east": {"self.documents": bytes(16)}})
    assert not server.admit("east", answer)
    assert not server.admit("north", messages.Answer(older))
    (warning,) = consortium.warnings
    assert "Site north sent digests" in warning
