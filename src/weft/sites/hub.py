"""The server's connections to its sites. A thread per connection moves the bytes, and the main thread decides."""

from __future__ import annotations

import queue
import time
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field

import msgspec

from weft.comm.grpc_stream import BadMessage, ServerStream
from weft.comm.identity import Party
from weft.errors import PeerLost
from weft.sites.federation import Federation
from weft.sites.messages import SMALL_BYTES, Answer, Done, Finish, Request, decode_answer, encode, size_limit
from weft.utils.manual_pages import with_page

POLL_S = 0.2
NOT_LISTED = "Its key is no longer in the server's roster. Ask the server's operator."
STOP_S = 5.0  # how long a wait that cannot be abandoned continues after the user asks to stop
RECONNECT_S = 10.0  # how long a finished run waits for sites that have lost their connection


class Stopped(Exception):
    """Raised from a wait when the user has asked the run to stop."""


@dataclass(eq=False)
class SiteConnection:
    """One connection of a site. ``outbox`` holds (ticket, request)."""

    name: str
    call: ServerStream
    outbox: queue.SimpleQueue[tuple[object, Request]] = field(default_factory=queue.SimpleQueue)
    ticket: object = None  # of the request that the site is working on


class Hub:
    """Admits the sites of the roster, sends them requests, and collects their answers.

    Args:
        emit: Emits an event of the run.
        should_stop: Returns True once the user has asked the run to stop.
    """

    def __init__(
        self, federation: Federation, timeout_s: float, emit: Callable[..., None], should_stop: Callable[[], bool]
    ) -> None:
        self.federation = federation
        self.timeout_s = timeout_s
        self.emit = emit
        self.should_stop = should_stop
        self.roster = dict(federation.roster)
        self.sessions: dict[str, SiteConnection] = {}  # of the admitted sites
        self.bytes_sent = 0
        self._limit = size_limit(federation.offer)
        #: (session, ticket, answer). The answer is a text if it was invalid, and None if the session has ended.
        self._inbox = queue.SimpleQueue[tuple[SiteConnection, object, Answer | str | None]]()
        self._requests: dict[str, Request] = {}  # those that await an answer
        self._answers: dict[str, Answer] = {}
        self._ticket = object()
        self._shown = object()

    # -- in a thread for each connection

    def serve(self, call: ServerStream) -> Generator[bytes, None, None]:
        """Yield the messages for one connection, and pass its answers to the main thread."""
        known = [party for party in self.federation.roster.values() if party.fingerprint == call.fingerprint]
        if not known or not _is_listed(known[0]) or known[0].name not in self.roster:
            yield encode(Finish(NOT_LISTED))
            return
        if call.is_check:
            yield encode(self.federation.offer)
            return
        session = SiteConnection(known[0].name, call)
        ticket = object()
        limit = SMALL_BYTES
        request: Request = self.federation.offer
        try:
            while True:
                data = encode(request)
                self.bytes_sent += len(data)
                yield data
                if isinstance(request, Finish) and request.error:
                    return
                self._inbox.put((session, ticket, _parse(call.receive(limit))))
                if isinstance(request, Finish):
                    return
                ticket, request = self._next_request(session)
                limit = self._limit
        except BadMessage as error:
            self._inbox.put((session, ticket, error.message))
            yield encode(Finish(f"It sent {error.message}."))
        except PeerLost:
            pass
        finally:
            self._inbox.put((session, None, None))

    def _next_request(self, session: SiteConnection) -> tuple[object, Request]:
        while session.call.is_open():
            try:
                return session.outbox.get(timeout=POLL_S)
            except queue.Empty:
                pass
        raise PeerLost("The site disconnected.")

    # -- in the main thread

    @property
    def present(self) -> list[str]:
        return [name for name in self.roster if name in self.sessions and name not in self.federation.out_of_budget]

    def ask(self, requests: Mapping[str, Request], needed: int, can_stop: bool = True) -> dict[str, Answer]:
        """Send the requests and collect the answers. See ``federation.Transport``."""
        if can_stop and self.should_stop():
            raise Stopped
        self._send(requests)

        def awaited() -> list[str]:
            return [name for name in self._requests if name in self.sessions or len(self._answers) < needed]

        try:
            if late := self.wait_for(awaited, self.timeout_s, can_stop):
                self._warn(f"No answer from {', '.join(late)} in time (--deadline {self.timeout_s:g}).")
        finally:
            self._requests = {}
        return self._answers

    def _send(self, requests: Mapping[str, Request]) -> None:
        self._requests = dict(requests)
        self._answers = {}
        self._ticket = object()
        for session in self.sessions.values():
            self._dispatch(session)

    def wait_for(self, awaited: Callable[[], list[str]], timeout_s: float, can_stop: bool = True) -> list[str]:
        """Handle events until ``awaited`` names no site or the time is up, and return the sites that it still names.

        The time during which a message to or from one of these sites makes progress does not count.
        """
        begun = time.monotonic()
        self._handle_events(0)
        while (names := awaited()) and (waited := time.monotonic() - begun) < timeout_s:
            if waited >= POLL_S:  # short waits are not worth an event
                self._show(names)
            self._handle_events(POLL_S)
            if self.should_stop():
                if can_stop:
                    raise Stopped
                timeout_s = min(timeout_s, waited + STOP_S)
            elif any(self.sessions[name].call.is_transferring for name in self.sessions.keys() & names):
                timeout_s += time.monotonic() - begun - waited
        self._show([])
        return names

    def _warn(self, text: str) -> None:
        self.emit("warning", text=with_page(text, "sites"))

    def drop_revoked(self) -> None:
        """Disconnect the sites whose key has expired or has been removed from the roster's folder."""
        for name, party in list(self.roster.items()):
            if not _is_listed(party):
                del self.roster[name]
                why = party.why_invalid or f"The key of {name} was removed from the roster."
                self._warn(f"{why} The run continues without that site.")
                if (session := self.sessions.pop(name, None)) is not None:
                    session.outbox.put((None, Finish(why)))

    def finish(self, timeout_s: float, failure: str = "") -> None:
        """Tell the sites that the run has ended or failed, and wait until they confirm, even if they are still busy."""
        self._send({})
        reconnect_until = time.monotonic() + RECONNECT_S

        def awaited() -> list[str]:
            if new := self.federation.sites.keys() - self._requests.keys() - self._answers.keys():
                self._requests |= self.federation.final_requests(new, failure)
                for session in self.sessions.values():
                    self._dispatch(session)
            reachable = self.roster if time.monotonic() < reconnect_until else self.sessions
            return sorted(self._requests.keys() & reachable.keys())

        self.wait_for(awaited, timeout_s, can_stop=False)
        if missed := ", ".join(sorted(self._requests.keys() & self.roster.keys())):
            self._warn(f"The end of the run was not confirmed by {missed}. Tell their operators.")

    def _handle_events(self, timeout_s: float) -> None:
        try:
            event = self._inbox.get(timeout=timeout_s)
            while True:
                self._handle(*event)
                event = self._inbox.get_nowait()
        except queue.Empty:
            pass

    def _handle(self, session: SiteConnection, ticket: object, answer: Answer | str | None) -> None:
        name = session.name
        is_current = self.sessions.get(session.name) is session
        if answer is None:
            if is_current:
                del self.sessions[name]
                self.emit("site", text=f"site {name} disconnected")
        elif session.ticket is None and not is_current:
            self._admit(session, answer)
        elif is_current:
            session.ticket = None
            if ticket is not self._ticket or self._requests.pop(name, None) is None:
                self._warn(f"Dropped a stale answer from site {name}, which arrived after the timeout.")
                self._dispatch(session)
            elif isinstance(answer, str):
                self._warn(f"Dropped the answer of site {name}, which sent {answer}.")
            else:
                self._answers[name] = answer
                if isinstance(answer.body, Done):
                    del self.sessions[name]

    def _admit(self, session: SiteConnection, answer: Answer | str) -> None:
        name = session.name
        if name not in self.roster:  # it was removed while the site checked the offer
            why = NOT_LISTED
        else:
            others = self.sessions.keys() - {name}
            why = f"It sent {answer}." if isinstance(answer, str) else self.federation.admit(name, answer, others)
        if why:
            self._warn(f"Site {name} was not admitted: {why}")
            session.outbox.put((None, Finish(why)))
            return
        if (old := self.sessions.get(name)) is not None:
            old.outbox.put((None, Finish("Another process has connected with the same key.")))
        self.sessions[name] = session
        self.emit("site", text=f"site {name} connected")
        self._dispatch(session)

    def _dispatch(self, session: SiteConnection) -> None:
        """Send a site its pending request, unless it is still busy with an earlier one."""
        if session.ticket is None and session.name in self._requests:
            session.ticket = self._ticket
            session.outbox.put((self._ticket, self._requests[session.name]))

    def _show(self, awaited: list[str]) -> None:
        if (status := {"connected": sorted(self.sessions), "waiting": awaited}) != self._shown:
            self._shown = status
            self.emit("sites", **status)


def _parse(data: bytearray) -> Answer | str:
    try:
        return decode_answer(data)
    except msgspec.MsgspecError:
        return "a malformed message"


def _is_listed(party: Party) -> bool:
    return party.path.exists() and not party.why_invalid
