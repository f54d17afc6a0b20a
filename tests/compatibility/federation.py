"""A server and the stored site "north" in one process, for both the recorder and the tests."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import weft
from weft.job.task_loading import load_class
from weft.sites import messages
from weft.sites.federation import Federation
from weft.sites.site import Site
from weft.sites.site_file import SiteFile
from weft.tasks.digits import DigitsMLP

#: The runs in which a site stores a reply. The first leaves residuals, and the second spends privacy.
REPLY_CASES: dict[str, dict[str, Any]] = {
    "reply-compressed": {"compress": "int8"},
    "reply-private": {"privacy": "example"},
}
#: The fields of a request that every version of the protocol has.
TRAIN_FIELDS = ("round", "options", "tensors", "number", "first_example")


def make_server(task: weft.Task, run: str, **options: Any) -> Federation:
    pattern = weft.Federated(rounds=3, **options)
    return Federation(task, pattern, ["north"], run=run, batch=16, seed=3, dtype="float64", warn=print)


def make_private_server(run: str, epsilon: float) -> Federation:
    """Return a server for the task.py in the working directory."""
    return make_server(load_class("task.py:Line")(), run, privacy=weft.Privacy("example", epsilon))


def make_reply_server(case: str) -> Federation:
    return make_server(DigitsMLP(hidden=16), "stored run", local_steps=2, **REPLY_CASES[case])


@contextlib.contextmanager
def open_site(folder: Path, log: Any = print) -> Iterator[Site]:
    with contextlib.chdir(folder), contextlib.closing(Site(SiteFile.read(Path("north.toml")), log)) as site:
        yield site


def ask(site: Site, request: Any) -> Any:
    """Return the site's answer to a request. Both are encoded, as on a network."""
    return messages.decode_answer(site.answer(messages.decode_request(messages.encode(request))))


def train(server: Federation, site: Site, rounds: int) -> list[dict[str, Any]]:
    """Admit the site and train. Return each round's request, and the tensors of the site's update."""
    refusal = server.admit("north", ask(site, server.offer))
    assert not refusal, refusal
    exchanged = []

    def transport(requests: dict[str, Any], needed: int) -> dict[str, Any]:
        answer = ask(site, requests["north"])
        request = {name: getattr(requests["north"], name) for name in TRAIN_FIELDS}
        exchanged.append({"request": request, "update": answer.body.tensors})
        return {"north": answer}

    for _ in range(rounds):
        server.train(transport, ["north"])
    return exchanged
