"""The worker that `weft join` runs on this machine, and its connection to the launcher that has admitted it."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import msgspec

from weft.clusters.base import Exited, MemberSpec, Message, Output, Session
from weft.clusters.interrupts import Interrupts
from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.process_monitor import STOP_S, Polled, ProcessMonitor, Stopping, failure_of
from weft.comm.tcp import ANY_HOST
from weft.driver.peer_folder import PeerFolder
from weft.driver.supervision.join_listener import address_text
from weft.driver.supervision.join_server import Admission, EndNotice, JoinOffer, JoinServer
from weft.errors import CommError, Interrupted, MemberFailed, from_wire
from weft.events import Event
from weft.job.spec import Job
from weft.machine.descriptors import wait_ready
from weft.report.formatting import format_view
from weft.report.lines import LineBuffer
from weft.utils.known_secrets import hide_known
from weft.verification import Check

VERDICT_S = 10.0  # how long to wait for the run's status after the worker loses its peers
SEND_S = 2.0  # the send timeout, after which a peer continues without the launcher
CLOSED = EndNotice("the connection was closed", failed=True)
#: A gossip peer reports these for its own machine. The first machine gets them from its own peers.
MACHINE_EVENTS = ("roster", "view", "quorum", "agreed", "eval", "saved", "best", "witness", "ended_early", "stopped")


def read_end_notice(pipe: Pipe, wait_s: float = 0.0) -> EndNotice | None:
    try:
        messages = pipe.read() if pipe.ready(wait_s) else []
        return msgspec.convert(messages[0]["over"], EndNotice) if messages else None
    except (Closed, KeyError, TypeError, msgspec.ValidationError):
        return CLOSED


class DependentWorker:
    """Runs a worker that forwards its events to the run's launcher, and ends with it."""

    def __init__(
        self,
        session: Session,
        pipe: Pipe,
        place: Admission,
        job: Job,
        say: Callable[[str], None],
        interrupts: Interrupts,
    ) -> None:
        self.session = session
        self.pipe = pipe
        self.place = place
        self.config = job.config
        self.say = say
        self.interrupts = interrupts
        self.lines = LineBuffer()
        self.is_connected = True
        self.over: EndNotice | None = None
        self.monitor = ProcessMonitor(
            session,
            [MemberSpec(place.member, place.role, "weft.runtime.main:work", msgspec.to_builtins(job))],
            self.handle,
            interrupts=interrupts,
            deadline_s=job.config.deadline_s,
            kills_frozen=False,  # the run continues without a frozen worker, and admits it again when it resumes
        )

    def run(self) -> bool:
        """Wait for the worker. Return False if it must join again, because the run restarts."""
        self.monitor.run([dataclasses.replace(self.place.link, key=self.config.key)])
        return self.end(self.monitor.exits[self.place.member])

    def handle(self, event: object) -> None:
        match event:
            case Message(_, data):
                self.on_event(msgspec.convert(data["event"], Event))
            case Output(member, text):
                self.forward(output=text)
                for line in self.lines.add(member, text):
                    self.say(hide_known(line))
            case Exited(_, code, signal, error):
                exited = {"code": code, "signal": signal, "error": error, "is_oom_kill": event.is_oom_kill}
                self.forward(exited=exited | {"abort_reason": event.abort_reason}, left=self.monitor.is_stopping)
            case Stopping():
                self.say("Leaving after the current local batch. Press Ctrl-C again to leave immediately.")
            case Polled():
                self.poll_launcher()

    def on_event(self, event: Event) -> None:
        self.forward(event=msgspec.to_builtins(event))

    def forward(self, **message: Any) -> None:
        try:
            if self.is_connected:
                self.pipe.send(message)
        except Closed:
            self.on_notice(read_end_notice(self.pipe) or CLOSED)

    def poll_launcher(self, wait_s: float = 0.0) -> None:
        notice = read_end_notice(self.pipe, wait_s) if self.is_connected else None
        if notice is not None:
            self.on_notice(notice)

    def on_notice(self, notice: EndNotice) -> None:
        self.is_connected = False
        self.over = notice
        self.session.request_stop()
        self.monitor.kill_after(self.config.deadline_s + STOP_S)

    def end(self, exited: Exited) -> bool:
        place = self.place
        failure = failure_of(exited, place.role)
        if failure.is_secondary:  # the run may be restarting
            self.poll_launcher(VERDICT_S)
        if self.interrupts.count > 1:
            raise Interrupted(
                "This worker left the run immediately. The other workers will take over its unfinished work."
            )
        if self.over is not None and self.over.again:
            self.say(f"Joining again, because {self.over.why}.")
            return False
        if exited.error is not None and (self.over is None or not failure.is_secondary):
            raise from_wire(exited.error)
        if self.over is not None and self.over.failed:
            raise CommError(f"The run has failed or is no longer reachable: {self.over.why}")
        if exited.failed and self.over is None:
            raise MemberFailed(
                f"{place.role.capitalize()} {place.member} failed on this machine: {failure.cause}",
                member=place.member,
                cause=failure.cause,
            )
        return True


class GossipPeer(DependentWorker):
    """Runs a peer, which outlives the launcher that has admitted it, admits others, and may keep a run folder."""

    def __init__(
        self, session: Session, pipe: Pipe, folder: PeerFolder, server: JoinServer, interrupts: Interrupts
    ) -> None:
        place = folder.place
        interface = pipe.sock.getsockname()[0]  # behind a router, this differs from the host that the others see
        place = msgspec.structs.replace(place, link=dataclasses.replace(place.link, host=interface))

        # The worker tells the other machines where this one admits peers.
        host, port = server.listener.listener.getsockname()[:2]
        if host in (interface, *ANY_HOST):
            host = place.link.announced_host
        config = msgspec.structs.replace(folder.job.config, join_at=address_text(host, port))
        job = msgspec.structs.replace(folder.job, config=config)

        super().__init__(session, pipe, place, job, folder.say, interrupts)
        self.folder = folder
        self.server = server
        self.has_model = False
        self.is_told_to_stop = False
        self.lacks_quorum = False
        self.has_run_finished = False  # on the first machine
        # Any other launcher keeps the connection only to count this peer while it starts.
        self.is_connected = folder.swarm.is_first
        server.open(
            JoinOffer(
                job=place.job,
                addresses=place.link.addresses,
                first=self.config.workers,
                role=place.role,
                name=place.name,
                present=lambda: len(place.link.addresses) + 1 + len(server.joined),
                swarm=msgspec.structs.replace(folder.swarm, is_first=False),
                token=place.link.token,
            )
        )
        # While the first launcher is there, it admits new peers, so that its report includes them.
        server.redirect = address_text(*pipe.sock.getpeername()[:2]) if self.is_connected else ""

    def handle(self, event: object) -> None:
        super().handle(event)
        if isinstance(event, Output):
            self.folder.on_output(event.member, event.text)
        elif isinstance(event, Polled):
            self.server.poll()
            self.folder.on_idle()
            if self.has_run_finished and self.lacks_quorum and not self.is_told_to_stop:
                self.on_notice(EndNotice("it has finished while this peer was cut off", failed=True))

    def on_event(self, event: Event) -> None:
        if event.kind == "batch":
            super().on_event(event)
            return
        values = event.values
        is_own = event.kind in MACHINE_EVENTS or values.get("check") == Check.ONE_MODEL or values.get("local")
        if not is_own:
            shared = {key: value for key, value in values.items() if key not in ("lr", "group_lrs")}
            super().on_event(msgspec.structs.replace(event, values=shared))
        match event.kind:
            case "view":
                self.has_model = True
                self.lacks_quorum = False
                self.say(f"step {max(event.step, self.server.step)}: {format_view(values)}")
            case "quorum" if values["present"] < values["needed"]:
                self.lacks_quorum = True
                self.say(f"Waiting for more peers: {values['present']} of {values['needed']} are present.")
            case "warning":
                self.say(f"warning: {values['text']}")
        self.server.on_event(event)
        self.folder.on_event(event)

    def forward(self, **message: Any) -> None:
        if self.is_connected and not wait_ready([self.pipe], SEND_S, write=True):
            self.on_notice(CLOSED)
        super().forward(**message)

    def on_notice(self, notice: EndNotice) -> None:
        self.is_connected = False
        self.server.redirect = ""
        self.pipe.close()
        if notice is CLOSED:
            self.say("The connection to the first machine's launcher was lost. This peer continues without it.")
        elif notice.failed or not self.has_model:
            self.is_told_to_stop = True
            super().on_notice(notice)
        elif notice.again:  # a peer that still trains keeps its newer state
            self.over = notice
            self.monitor.silence_s = self.config.deadline_s + STOP_S
        else:
            self.has_run_finished = True

    def end(self, exited: Exited) -> bool:
        self.server.withdraw()
        if not exited.failed:
            self.folder.finish()
            if not self.is_told_to_stop or (self.over is not None and self.over.is_stopped):
                return True
        return super().end(exited)
