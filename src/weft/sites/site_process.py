"""The process of ``weft site``, which keeps a site connected to its server, and the checks of ``--check``."""

from __future__ import annotations

import contextlib
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from weft.comm.grpc_stream import BadMessage, ClientStream, Unreachable
from weft.comm.identity import Identity, Party, read_roster
from weft.engine.model.task_device import explaining_device_errors
from weft.errors import CommError, ConfigError, PeerLost, TaskError, WeftError
from weft.patterns import registry
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.privacy_options import Privacy, Secure
from weft.sites import messages
from weft.sites.messages import SMALL_BYTES, Finish, Offer, Request, Train
from weft.sites.site import Site
from weft.sites.site_file import SiteFile
from weft.sites.site_trainer import Refused
from weft.sites.tensors import pack
from weft.task_support.logged_values import PREFIX
from weft.utils.tracebacks import without_own_frames

Say = Callable[[str], None]
RETRY_S = (0.2, 5.0)  # the shortest and the longest pause between attempts to connect
REJECTIONS = 5  # a server that shuts down can also close a new connection, so one rejection proves nothing


class Dialer:
    """Opens the site's connection, and explains why that fails."""

    def __init__(self, file: SiteFile, name: str) -> None:
        if missing := [key for key in ("server", "server_key", "key") if not getattr(file, key)]:
            raise ConfigError(f"The site file {name} does not set {' or '.join(missing)}. See docs/sites.md.")
        if not file.server.rpartition(":")[2].isdecimal() or "/" in file.server:
            raise ConfigError(f"server={file.server!r} in the site file {name} is invalid. Use HOST:PORT.")
        self.file = file
        self.identity = Identity.read(Path(file.key))
        self.server = Party.read(Path(file.server_key))
        if self.server.why_invalid:
            raise ConfigError(self.server.why_invalid)
        if file.roster:
            read_roster(Path(file.roster), self.server)

    def connect(self, is_check: bool = False) -> ClientStream:
        return ClientStream(self.file.server, self.identity, self.server, self.file.proxy, is_check)

    def explain(self, error: Unreachable) -> WeftError:
        """Return a ConfigError if a certificate was rejected, and a CommError if trying again may help."""
        address = self.file.server
        details = error.message.lower()
        party = self.identity.party
        if "certificate_verify_failed" in details or "certificate verify failed" in details:
            return ConfigError(
                f"The server at {address} does not have the key in {self.file.server_key!r}. Check the address, and "
                "get the server's current .pub file from its operator."
            )
        if any(sign in details for sign in ("socket closed", "connection reset", "alert", "broken pipe")):
            return ConfigError(
                f"The server at {address} closed the connection, most likely because the key of {party.name} "
                f"(fingerprint {party.fingerprint[:16]}) is not in its roster. Send {self.file.key}.pub to the "
                "server's operator, who must restart the server after adding it."
            )
        return CommError(f"Cannot reach the server at {address}: {error.message.rpartition('last error: ')[2]}.")


@contextlib.contextmanager
def opened(path: Path, log: Say) -> Iterator[tuple[Site, Dialer]]:
    """Load the site's file, keys and data. Relative paths are resolved against the folder of the file."""
    file = SiteFile.read(path)
    with contextlib.chdir(path.absolute().parent), task_errors():
        dialer = Dialer(file, path.name)
        with contextlib.closing(Site(file, log)) as site, site.explaining_memory_errors():
            yield site, dialer


@contextlib.contextmanager
def task_errors() -> Iterator[None]:
    """Report an exception from the task's code as a TaskError, with its traceback."""
    try:
        with explaining_device_errors():
            yield
    except (WeftError, OSError):
        raise
    except Exception as error:
        raise TaskError(f"The task failed:\n{without_own_frames(traceback.format_exc()).rstrip()}") from error


def run_site(path: Path, log: Say) -> None:
    """Take part in the server's run until it ends, and reconnect whenever the connection is lost."""
    with opened(path, log) as (site, dialer):
        log(
            f"site {dialer.identity.party.name} has {site.examples:,} training examples, and connects to "
            f"{site.file.server}"
        )
        lost_at = time.monotonic()
        pause_s = RETRY_S[0]
        rejections = 0
        shown = ""
        while True:
            try:
                with dialer.connect() as connection:
                    _take_part(site, connection)
                log(f"the run has ended. The log of what was sent is in {site.state.folder.absolute()}")
                return
            except Unreachable as error:
                problem = dialer.explain(error)
                if site.trainer is not None:  # it was admitted before, so a proxy may be closing the connection
                    problem = CommError(f"Cannot reach the server at {site.file.server} again.")
                rejections = rejections + 1 if isinstance(problem, ConfigError) else 0
                if rejections == REJECTIONS or time.monotonic() - lost_at > site.file.wait_s:
                    raise problem from None
                if not rejections and problem.message != shown:
                    log(f"{(shown := problem.message)} Trying again for up to {site.file.wait_s:g} s.")
            except PeerLost as error:
                log(f"lost the connection ({error.message}). Reconnecting.")
                lost_at = time.monotonic()
                pause_s = RETRY_S[0]
                rejections = 0
                shown = ""
            time.sleep(pause_s)
            pause_s = min(1.5 * pause_s, RETRY_S[1])


def _take_part(site: Site, connection: ClientStream) -> None:
    limit = SMALL_BYTES
    while True:
        request = _receive(connection, limit)
        connection.send(site.answer(request))
        if site.failure is not None:
            connection.flush()
            raise site.failure
        if isinstance(request, Finish):
            connection.flush()
            if request.failure:
                raise PeerLost(f"the run failed, and may be resumed: {request.failure}")
            return
        if isinstance(request, Offer):
            limit = messages.size_limit(request)
            site.log(f"joined run {request.run}")


def _receive(connection: ClientStream, limit: int) -> Request:
    """Return the server's next request. Raise an error if it is invalid, or if the server rejects the site."""
    try:
        request = messages.decode_request(connection.receive(limit))
    except BadMessage as error:
        raise Refused(f"The server sent {error.message}.") from error
    except (msgspec.MsgspecError, RecursionError) as error:
        raise Refused(f"The server sent a malformed message ({error}). Use the same version of Weft.") from error
    if isinstance(request, Finish) and request.error:
        raise ConfigError(f"The server does not accept this site. {request.error}")
    return request


def check_site(path: Path, log: Say) -> None:
    """Test the keys, the data, the connection and one local round. Nothing is sent, and no privacy is spent."""
    with opened(path, log) as (site, dialer):
        party = dialer.identity.party
        log(
            f"keys        ok: {party.name}, fingerprint {party.fingerprint[:16]}, valid until "
            f"{party.certificate.not_valid_after_utc:%Y-%m-%d}"
        )
        log(f"data        ok: {site.examples:,} training examples for {site.task_name}")
        problem: WeftError | None = None
        try:
            with dialer.connect(is_check=True) as connection:
                offer = _receive(connection, SMALL_BYTES)
        except PeerLost as error:
            problem = dialer.explain(Unreachable(error.message))
            offer = _own_offer(site)
        if not isinstance(offer, Offer):
            raise Refused("The server did not begin with an offer.")
        log(
            "connection  FAILED, so the local round uses default settings"
            if problem
            else f"connection  ok: {site.file.server}"
        )
        ready = site.accept(offer)
        trainer = site.trainer
        assert trainer is not None
        site.show_notes()
        if not problem:
            log(f"rules       ok: {trainer.pattern.rounds} rounds of {trainer.pattern.algorithm}")
        begun = time.monotonic()
        model = trainer.global_model
        trainer.receive(pack({**model.named, **model.running}))
        update, _ = trainer.train(Train(0, [{} for _ in trainer.training.optimizer.param_groups], b"", 0, 0), b"")
        if not update.tensors:
            raise TaskError(trainer.why_diverged)
        log(f"local round ok: {time.monotonic() - begun:.2g} s, an update of {len(update.tensors):,} bytes")
        log(f"withheld    {', '.join(ready.withheld) or 'no tensors'}")
        shared = [*trainer.evaluate().values, *[messages.TRAIN_LOSS] * ready.shares_loss]
        shared += [PREFIX + name for name in ready.logged]
        log(f"shared      {', '.join(shared) or 'no metrics'}")
        if problem:
            raise problem


def _own_offer(site: Site) -> Offer:
    """Return an offer of one round that the site's rules allow, for a check without a server."""
    budget = site.file.budget
    threshold = site.file.secure_threshold
    privacy = Privacy("example", budget.epsilon, budget.delta) if budget else Privacy()
    options = registry.options_of(
        Federated(rounds=1, privacy=privacy, secure=Secure(True, threshold) if threshold else Secure())
    )
    sites = max(3, threshold or 0)
    batch = site.default_batch
    return Offer(messages.VERSION, "", site.task_name, {}, options, batch, 0, "auto", sites)
