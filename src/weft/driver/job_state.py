"""Finds the newest state of a job on any of its hosts, and brings it into the run folder of the first host."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from weft.clusters.agents.kept_copy import ON_ONE_HOST
from weft.clusters.agents.session import AgentSession, Node
from weft.clusters.agents.stored_runs import StoredRun, StoredRuns
from weft.clusters.fork_server_client import here
from weft.config import Config, is_reference
from weft.driver.newest_checkpoint import skipped_warning
from weft.errors import CheckpointError, DamagedCheckpoint, PeerLost, RunFolderError
from weft.resilience.checkpoint_copies import publish_copy
from weft.resilience.checkpoint_files import PIECE_BYTES, THREADS, Staging
from weft.resilience.checkpoint_folder import Manifest, Part, list_checkpoints, step_of
from weft.resilience.disk import writing
from weft.storage.atomic import temporary_path
from weft.storage.bounded_json import decode_json
from weft.storage.migrations import read_config
from weft.storage.run_files import entry_of
from weft.storage.run_folder import CHECKPOINTS, CONFIG, ORIGIN, RESULT, STORED_ENTRIES, RunFolder
from weft.storage.secrets_file import SECRETS
from weft.storage.stores import RemoteStore
from weft.utils.background import in_parallel
from weft.utils.formatting import format_bytes
from weft.utils.status import report_status

AT_ONCE = 32  # hosts that are asked
THIS_MACHINE = "this machine"

Ask = Callable[..., Any]  # calls a method of a host's ``StoredRuns``


@dataclass(frozen=True)
class FoundRun:
    host: str
    run: StoredRun
    ask: Ask

    def call(self, method: str, **args: Any) -> Any:
        return self.ask(method=method, args={"path": self.run.path, **args})

    def read(self, checkpoint: str, name: str, offset: int, count: int) -> bytes:
        return bytes(self.call("read", checkpoint=checkpoint, name=name, offset=offset, count=count))


def find_runs(nodes: Iterable[Node], patterns: Sequence[str], task: str) -> list[FoundRun]:
    """Ask one agent of each host for its runs of ``task``. A host that is lost meanwhile has none."""

    def find(node: Node) -> list[FoundRun]:
        ask: Ask = StoredRuns() if node.channel is None else partial(node.channel.call, "stored runs")
        with contextlib.suppress(PeerLost):
            reply = ask(method="find", args={"patterns": patterns, "task": task})
            return [FoundRun(node.name, run, ask) for run in msgspec.convert(reply, list[StoredRun])]
        return []

    by_host = {node.host: node for node in reversed(list(nodes))}
    return [run for runs in in_parallel(find, list(by_host.values())[::-1], AT_ONCE) for run in runs]


def runs_on_hosts(session: AgentSession, patterns: Sequence[str], task: str) -> list[FoundRun]:
    """Return the runs of ``task`` on all hosts of ``session``, and on this machine."""
    nodes = session.nodes if session.own_host is not None else [Node(-1, -1, THIS_MACHINE, 0), *session.nodes]
    return find_runs(nodes, patterns, task)


def without_superseded(runs: Sequence[StoredRun]) -> list[StoredRun]:
    """Drop the earlier states of runs that have finished. An unfinished state that is ahead is an extension."""
    final_steps = {run.origin.id: run.step for run in runs if run.is_finished and not run.is_copy}
    return [run for run in runs if run.is_finished or run.step > final_steps.get(run.origin.id, -1)]


def adopt_newest_state(
    folder: RunFolder, own_step: int, sources: Sequence[FoundRun], config: Config, warn: Callable[[str], None]
) -> None:
    """Bring the newest complete state among ``sources`` into ``folder``, if it is ahead of ``own_step``.

    Raises PeerLost if the host with that state is lost, after which the caller can look for runs again.
    """
    if folder.result() is not None:
        return
    damage = ""
    for source, checkpoint in newer_checkpoints(sources, own_step):
        if source.run.is_active and not source.run.is_copy:
            raise RunFolderError(
                f"This job's run in {source.run.path!r} on {source.host} is still active. Wait for it to finish, or "
                "stop it first."
            )
        try:
            with folder.locked(), _undoing_after_loss(folder, checkpoint, warn):
                fetch_run(source, checkpoint, folder, config, warn)
            return warn(
                f"This job continues from step {step_of(Path(checkpoint))} of its run in {source.run.path!r} on "
                f"{source.host}. To start over instead, give the job another ID."
            )
        except DamagedCheckpoint as error:
            damage = f"On {source.host}: {error.message}"
            warn(skipped_warning(damage))
    if damage and not own_step:
        raise CheckpointError(f"This job's run has no intact checkpoint. {damage} To start over, use another job ID.")


@contextlib.contextmanager
def _undoing_after_loss(folder: RunFolder, checkpoint: str, warn: Callable[[str], None]) -> Iterator[None]:
    """Clear ``folder`` of a run that a lost host has not sent completely, so that a new run can use it."""
    try:
        yield
    except PeerLost as error:
        text = (
            f"{error.message} It was sending step {step_of(Path(checkpoint))} of this job's run, so the job can only "
            "continue from what the other hosts have, or start over."
        )
        if not RunFolder.holds_run(folder.path):
            if list_checkpoints(folder.checkpoints):
                text += f" The checkpoints that have arrived are in {str(folder.set_aside(CHECKPOINTS))!r}."
            folder.remove_if_unused()
        warn(text)
        raise


def newer_checkpoints(runs: Sequence[FoundRun], step: int) -> list[tuple[FoundRun, str]]:
    """Return the checkpoints after ``step``, and a final one at that step, the most advanced first."""
    pairs = [(each, name) for each in runs for name in each.run.checkpoints]
    progress = [(step_of(Path(name)), is_final(each, name)) for each, name in pairs]
    ranked = sorted(zip(progress, pairs, strict=True), key=lambda item: item[0], reverse=True)
    return [pair for reached, pair in ranked if reached > (step, False)]


def is_final(source: FoundRun, checkpoint: str) -> bool:
    return source.run.is_finished and checkpoint == source.run.checkpoints[-1]


def fetch_run(
    source: FoundRun, checkpoint: str, folder: RunFolder, config: Config, warn: Callable[[str], None]
) -> None:
    """Copy a checkpoint, the best one and the run's other files. The config and the result commit the copy."""
    if RunFolder.holds_run(folder.path) and folder.origin().id != source.run.origin.id:
        aside = folder.set_aside(CONFIG, SECRETS, CHECKPOINTS, *STORED_ENTRIES)
        warn(f"The folder held another or a less advanced run of this job, which has moved to {str(aside)!r}.")
        folder.make()

    best_step = manifest_of(source, checkpoint).best_step
    best = [name for name in source.run.checkpoints if step_of(Path(name)) == best_step and name != checkpoint]
    for name in [*best[-1:], checkpoint]:
        fetch_checkpoint(source, name, folder)
    names = [name for name in source.call("files") if entry_of(name) not in ("", CONFIG, RESULT)]
    fetched = {name: fetch_file(source, name, folder) for name in names}  # all or none, in case the host is lost
    for name, path in fetched.items():
        path.replace(folder.path / name)

    # A copy has the settings for its own host, so those about machines come from the command.
    origin = folder.origin()
    folder.write(ORIGIN, replace(origin, surroundings=replace(origin.surroundings, folder=here())))
    stored = read_config(fetch_file(source, CONFIG, folder).read_bytes())
    names = [*ON_ONE_HOST, *(["pattern"] if is_reference(stored.pattern) else [])]
    task = config.task.with_options_of(stored.task)
    folder.write_config(replace(stored, task=task, **{name: getattr(config, name) for name in names}))
    if is_final(source, checkpoint):
        result = decode_json(fetch_file(source, RESULT, folder).read_bytes())
        folder.write(RESULT, result | {"run_dir": str(folder.location)})


def manifest_of(source: FoundRun, checkpoint: str) -> Manifest:
    return decode_json(source.call("manifest", checkpoint=checkpoint), Manifest)


def fetch_checkpoint(source: FoundRun, checkpoint: str, folder: RunFolder) -> None:
    """Copy a checkpoint and verify its checksums. No other checkpoint is deleted."""
    manifest = manifest_of(source, checkpoint)
    report_status(f"Fetching step {manifest.step} ({format_bytes(manifest.bytes)}) from {source.host}")

    def copy(staging: Staging, part: Part) -> Part:
        store = RemoteStore(partial(source.read, checkpoint), PIECE_BYTES)
        return staging.copy(part, store, Path(source.run.path, CHECKPOINTS, checkpoint))

    def copy_all(staging: Staging) -> list[Part]:
        return in_parallel(partial(copy, staging), manifest.parts, THREADS)

    publish_copy(manifest, copy_all, folder.checkpoints, keep=len(list_checkpoints(folder.checkpoints)) + 1, spare=())


def fetch_file(source: FoundRun, name: str, folder: RunFolder) -> Path:
    """Copy a file to a temporary path next to its place in ``folder``, and return that path."""
    path = temporary_path(folder.path / name)
    with writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            while data := source.read("", name, file.tell(), PIECE_BYTES):
                file.write(data)
    return path
