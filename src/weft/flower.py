"""Flower apps that train a task with the same server and site objects as ``weft serve``. See docs/flower.md."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import msgspec
import safetensors.torch
from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from weft.engine.optimizers.metric_schedule import MetricSchedule
from weft.errors import ConfigError, Incompatible, WeftError, reject_urls
from weft.job.task_loading import check_task
from weft.patterns.federated.deployed import check_deployable, quorum_of
from weft.patterns.federated.pattern import Federated
from weft.privacy.secure_sum.server import RoundAbandoned
from weft.settings.options import check_not_negative, check_positive, construct
from weft.sites import messages
from weft.sites.federation import Federation
from weft.sites.messages import Answer, Declined, Offer, Request
from weft.sites.server import MAX_FAILED_ROUNDS, START_S
from weft.sites.site import TASK_FAILED, Site
from weft.sites.site_file import SiteFile
from weft.task import Task
from weft.task_support.logged_values import PREFIX
from weft.task_support.members import defined_hooks
from weft.utils.manual_pages import with_page
from weft.utils.safe_text import sanitize

__all__ = ["client_app", "server_app"]

POLL_S = 0.5
log = logging.getLogger("flwr")


@dataclass(frozen=True)
class _Settings:
    sites: list[str]
    output: str = "models"
    batch: int = 0
    seed: int = 0
    dtype: Literal["auto", "float32", "float64"] = "auto"
    quorum: int = 0
    eval_every: int = 0
    timeout_s: float = 600.0
    wait_s: float = 3600.0

    def __post_init__(self) -> None:
        reject_urls(output=self.output)
        if not self.sites or len({*self.sites}) < len(self.sites):
            raise ConfigError(f"sites={self.sites} is invalid. List the name of each site once.")
        for name in ("batch", "seed", "quorum", "eval_every"):
            check_not_negative(name, getattr(self, name))
        for name in ("timeout_s", "wait_s"):
            check_positive(name, getattr(self, name))


def server_app(task: Task, pattern: Federated, **settings: Any) -> ServerApp:
    """Return a ServerApp that trains ``task`` with SuperNodes that run ``client_app``, and saves the final model.

    Args:
        task: The task, whose ``data`` is never called on the server.
        pattern: The algorithm, including the number of rounds.
        **settings: ``sites``, which lists the sites' names, and the optional settings in docs/flower.md. Entries of
            Flower's run config override them.

    Raises:
        ConfigError: If a setting is invalid, or the pattern is not supported under Flower.

    Example:
        server = server_app(MyTask(), weft.Federated(rounds=20), sites=["north", "south"])
    """
    check_task(task)
    defined_hooks(task)  # rejects an unsuitable one before any site is contacted
    _check_pattern(pattern)
    parsed = construct(_Settings, settings, "server_app")
    quorum_of(pattern, len(parsed.sites), parsed.quorum)

    def main(grid: Grid, context: Context) -> None:
        merged = construct(_Settings, settings | context.run_config, "the run config")
        _Server(task, pattern, merged, grid, str(context.run_id)).run()

    app = ServerApp()
    app.main()(main)
    return app


def client_app() -> ClientApp:
    """Return a ClientApp that answers ``server_app`` within the rules of the site's TOML file.

    The node config gives the file's path as ``site``. The site's ``name`` defaults to the stem of that path.

    Example:
        client = client_app()  # flower-supernode --node-config 'site="/data/north.toml"'
    """
    app = ClientApp()
    app.train()(_reply)
    return app


def _check_pattern(pattern: Federated) -> None:
    check_deployable(pattern)
    if pattern.secure:
        raise Incompatible(
            "secure=true is not supported under Flower, because a site keeps a round's masks only in memory, and "
            "Flower starts a new process for each message. Use `weft serve`."
        )
    if pattern.privacy.level == "client":
        raise Incompatible(
            "privacy=client is not supported under Flower, because the ServerApp has no run folder for the server's "
            "privacy ledger. Use privacy=example, or `weft serve`."
        )
    if not pattern.rounds:
        raise ConfigError("The pattern has no number of rounds. Set one, as in weft.Federated(rounds=20).")


def _reply(message: Message, context: Context) -> Message:
    """Answer one request. Flower would send an exception's text to the server, so none may escape."""
    path = Path(str(context.node_config.get("site", "")))
    try:
        if not path.name:
            raise ConfigError("The node config names no site file. Pass --node-config 'site=\"/path/north.toml\"'.")
        offer = messages.decode_request(_field(message, "offer", bytes))
        request = messages.decode_request(_field(message, "request", bytes))
        assert isinstance(offer, Offer)

        # Flower starts a new process for each message, so the site accepts the offer again each time.
        file = SiteFile.read(path)
        with (
            contextlib.chdir(path.absolute().parent),
            contextlib.closing(Site(file, log.info)) as site,
        ):
            try:
                site.accept(offer)
            except Exception:
                request = offer  # the site's answer to that is a refusal, which it logs
            answer = site.answer(request)
        if site.failure is not None:
            log.error("The site declined the request.", exc_info=site.failure)
    except Exception:
        log.exception("The site cannot answer the request.")
        answer = messages.encode(Answer(Declined(TASK_FAILED)))
    name = str(context.node_config.get("name", path.stem))
    return Message(_content(name=name, answer=answer), reply_to=message)


def _content(**fields: Any) -> RecordDict:
    return RecordDict({"weft": ConfigRecord(fields)})


def _field(message: Message, key: str, kind: type) -> Any:
    """Return a field of ``_content``. Raise ValueError if the message does not have it."""
    if message.has_error():
        raise ValueError(f"Flower reports error {message.error.code}")
    value = message.content.config_records.get("weft", ConfigRecord()).get(key)
    if not isinstance(value, kind):
        raise ValueError("the message does not come from a Weft app")
    return value


def _warn(text: str) -> None:
    log.warning(sanitize(with_page(text, "flower")))


class _Server:
    """Runs a federation's rounds, with Flower's grid as the transport."""

    def __init__(
        self,
        task: Task,
        pattern: Federated,
        settings: _Settings,
        grid: Grid,
        run: str,
    ) -> None:
        self.settings = settings
        self.grid = grid
        self.federation = Federation(
            task,
            pattern,
            sorted(settings.sites),
            run=run,
            batch=settings.batch or task.defaults.batch,
            seed=settings.seed,
            dtype=settings.dtype,
            warn=_warn,
            quorum=settings.quorum,
        )
        if isinstance(self.federation.schedule, MetricSchedule):
            raise Incompatible("ReduceLROnPlateau is not supported under Flower. Use another scheduler.")
        self.nodes: dict[str, int] = {}  # the node IDs of the admitted sites
        self.rejected: dict[int, str] = {}  # the names that the other nodes gave

    def run(self) -> None:
        federation = self.federation
        rounds = federation.pattern.rounds
        eval_every = self.settings.eval_every
        path = Path(self.settings.output).absolute() / f"{federation.offer.run}.safetensors"
        path.parent.mkdir(parents=True, exist_ok=True)

        # The first round waits briefly for all sites. After that, a quorum is enough.
        self._wait_for_sites(len(federation.names), min(START_S, self.settings.wait_s))
        failed = 0
        while federation.round < rounds:
            if not self._wait_for_sites(federation.quorum, self.settings.wait_s):
                absent = ", ".join(name for name in federation.names if name not in self._present())
                raise WeftError(f"A round needs {federation.quorum} sites, but {absent} declined or did not connect.")

            # Train one round, and repeat it if too few sites deliver an update.
            try:
                loss = federation.train(self._ask, self._present())
            except RoundAbandoned as error:
                text = f"Round {federation.round + 1} was abandoned: {error.message}."
                _warn(text)
                if len({*federation.names} - federation.out_of_budget) < federation.quorum:
                    _warn("The run ends early, because the sites' privacy budget is used up.")
                    break
                failed += 1
                if failed == MAX_FAILED_ROUNDS:
                    raise WeftError(f"{text} That is {failed} failures in a row.") from None
                continue
            failed = 0
            logged = {PREFIX + name: mean for name, mean in federation.logged.means().items()}
            self._log(logged if loss is None else {messages.TRAIN_LOSS: loss, **logged})
            if eval_every and federation.round % eval_every == 0 and federation.round < rounds:
                self._log(federation.evaluate(self._ask, sorted(self.nodes)))

        # Save and evaluate the final model.
        safetensors.torch.save_model(federation.model, str(path))
        self._log(federation.evaluate(self._ask, sorted(self.nodes)))
        self._ask(federation.final_requests(self.nodes), 0)
        log.info(sanitize(f"updates used: {dict(federation.updates)}"))
        log.info(f"saved the model to {path}")

    def _log(self, metrics: Mapping[str, float]) -> None:
        federation = self.federation
        values = dict(metrics)
        if federation.pattern.privacy:
            values["epsilon"] = federation.epsilon
        shown = [f"{name} {value:.4g}" for name, value in values.items() if not math.isnan(value)]
        log.info(sanitize(", ".join([f"round {federation.round} of {federation.pattern.rounds}", *shown])))

    def _present(self) -> list[str]:
        return sorted(self.nodes.keys() - self.federation.out_of_budget)

    def _wait_for_sites(self, needed: int, timeout_s: float) -> bool:
        """Send the offer to new nodes until ``needed`` sites are present. Return False if that does not happen."""
        federation = self.federation
        deadline = time.monotonic() + timeout_s
        while True:
            # Drop the nodes that went offline, and admit or reject the new ones.
            online = set(self.grid.get_node_ids())
            self.nodes = {name: node for name, node in self.nodes.items() if node in online}
            new = online - {*self.nodes.values(), *self.rejected}
            answers = self._exchange(dict.fromkeys(new, federation.offer))
            for node, (name, answer) in answers.items():
                if name not in federation.names:
                    why = f"The run's sites are {', '.join(federation.names)}. Check the node config."
                elif name in self.nodes:
                    why = f"Node {self.nodes[name]} already has that name."
                else:
                    why = federation.admit(name, answer)
                if why:
                    self.rejected[node] = name
                    _warn(f"Node {node} was not admitted as site {name[:100]!r}: {why}")
                else:
                    self.nodes[name] = node

            # Keep waiting only if enough sites can still connect.
            if len(self._present()) >= needed:
                return True
            possible = {*federation.names} - {*self.rejected.values()} | {*self.nodes}
            possible -= federation.out_of_budget
            if len(possible) < needed or time.monotonic() > deadline:
                return False
            time.sleep(POLL_S)

    def _ask(self, requests: Mapping[str, Request], needed: int) -> dict[str, Answer]:
        answers = self._exchange({self.nodes[name]: request for name, request in requests.items()})
        return {name: answers[node][1] for name, node in self.nodes.items() if node in answers}

    def _exchange(self, requests: Mapping[int, Request]) -> dict[int, tuple[str, Answer]]:
        """Return the name and answer of each node that replies in time."""
        if not requests:
            return {}
        timeout_s = self.settings.timeout_s
        offer = messages.encode(self.federation.offer)  # sent each time, because the ClientApp keeps nothing in memory
        sent = [
            Message(
                _content(offer=offer, request=messages.encode(request)),
                node,
                "train",
                ttl=timeout_s,
            )
            for node, request in requests.items()
        ]

        # Collect the valid answers, and warn about every other node.
        answers = {}
        problems = dict.fromkeys(requests, f"it did not reply within {timeout_s:g} s")
        for reply in self.grid.send_and_receive(sent, timeout=timeout_s):
            node = reply.metadata.src_node_id
            try:
                name = _field(reply, "name", str)
                answers[node] = name, messages.decode_answer(_field(reply, "answer", bytes))
            except (ValueError, msgspec.MsgspecError, RecursionError) as error:
                problems[node] = str(error)
        names = {node: f"site {name}" for name, node in self.nodes.items()}
        for node in requests.keys() - answers.keys():
            _warn(f"No answer from {names.get(node, f'node {node}')}: {problems[node]}.")
        return answers
