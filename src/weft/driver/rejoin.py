"""The first choice of a resumed or restarted gossip run, which is to return to its earlier peers."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from weft.clusters import PRELOAD, pick_cluster
from weft.clusters.interrupts import Interrupts
from weft.config import SETTING_NAMES, Config
from weft.driver.join_client import JoinClient
from weft.driver.peer_folder import MACHINE_SETTINGS
from weft.driver.supervision.join_listener import Refusal
from weft.driver.supervision.join_server import Admission, Reservation
from weft.errors import Interrupted, WeftError
from weft.events import Event
from weft.job.result import RunResult
from weft.report.exporters import Observer
from weft.storage.known_peers import known_peers
from weft.storage.run_folder import RunFolder
from weft.user_code.pinned_sources import read_run_sources
from weft.utils.digests import hex_digest
from weft.utils.manual_pages import with_page
from weft.utils.redaction import without_secrets
from weft.utils.shell_commands import weft_command

if TYPE_CHECKING:
    from weft.task import Task

#: A machine may change these and still rejoin.
PEER_SETTINGS = ("join_at", "key", "insecure", "threads", "accept_lost_state")


def rejoin(
    folder: RunFolder, config: Config, task: Task | None, observer: Observer, interrupts: Interrupts
) -> RunResult | None:
    """Train with the folder's peers, and return the result. Return None if this machine must continue alone."""
    addresses = known_peers(folder)
    if not addresses or not folder.config().max_workers or folder.result() or folder.writer() is not None:
        return None

    def warn(why: str) -> None:
        text = f"This machine continues without its earlier peers: {why}"
        observer.on_event(Event(kind="warning", role="driver", values={"text": with_page(text, "gossip")}))

    def say(line: str) -> None:
        if not client.has_trained:  # from then on, the observer gets the run's events
            observer.on_output(-1, f"{line}\n")

    if folder.url:
        warn("A peer cannot store its run in a bucket.")
        return None
    changed = changed_settings(folder.config(), config) + edited_files(folder, config)
    if changed:
        warn(f"These have changed: {', '.join(changed)}.")
        return None

    with pick_cluster("local").open(PRELOAD) as session:
        client = JoinClient(
            session,
            addresses,
            task,
            threads=config.threads,
            say=say,
            interrupts=interrupts,
            key=config.key,
            join_at=config.join_at,
            run_dir=folder.path,
            observer=observer,
            objection=partial(objection_to, config, folder.origin().id),
        )
        say(f"Looking for the run's peers at {', '.join(addresses)}")
        why = "Their run has just ended."
        try:
            client.run()
        except WeftError as error:
            if client.has_trained or interrupts.count:
                raise
            why = error.message

    result = folder.result()
    if result is not None:
        return RunResult.from_json(result).of_task(config.task)
    if client.has_trained or interrupts.count:
        raise Interrupted(f"Stopped before the last step. Resume with: {weft_command('resume', folder.location)}")
    warn(why)
    return None


def changed_settings(before: Config, now: Config) -> list[str]:
    names = {*SETTING_NAMES, "pattern", "pattern_options", "cluster"}.difference(PEER_SETTINGS)
    changed = [name for name in sorted(names) if getattr(before, name) != getattr(now, name)]
    if without_secrets(before.task.options) != without_secrets(now.task.options):
        changed.append("task_options")
    if now.faults:
        changed.append("faults")
    return changed


def edited_files(folder: RunFolder, config: Config) -> list[str]:
    origin = folder.origin()
    sources = read_run_sources(config, origin.surroundings.folder)
    return [path for path, source in sources.items() if origin.sources.get(path) not in (None, hex_digest(source))]


def objection_to(config: Config, run_id: str, answer: Admission | Reservation | Refusal) -> str:
    """Return why the run that has sent ``answer`` is not the one to return to, or ""."""
    if isinstance(answer, Refusal):
        return "" if answer.waits else answer.why
    if isinstance(answer, Reservation) or answer.swarm is None or answer.swarm.origin.id != run_id:
        return "it is another run."
    changed = [name for name in changed_settings(answer.job.config, config) if name not in MACHINE_SETTINGS]
    if changed:
        return f"it has other settings ({', '.join(changed)})."
    if answer.swarm.present + 1 < config.min_workers <= config.workers:
        return "a machine returns as one peer, which would not be enough for --min-workers."
    return ""
