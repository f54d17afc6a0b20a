"""The event log: one versioned struct for all roles, stored as one JSON line per event in events.jsonl.

Event kinds and their ``values``:

plan         text, and is_attached for a script. The full plan is in plan.json.
collective   The all-reduce algorithm by message size, for each group ("collective", "collective of island").
started      pid.
ticks        The steps since the previous tick: first, last, loss (the global batch's mean, one entry per step),
             examples (of all ranks), and this process's compute_s, exchange_s, wait_s, data_s, bytes_sent, messages.
             skew_s is the part of wait_s spent waiting for slower ranks to compute.
             hidden_s is additional exchange time that overlapped with backward.
             bytes_between is the part of bytes_sent used by evaluations and checkpoints.
             sent gives the bytes by group, for a process in several groups.
             staleness counts the aggregated gradients by their age in updates.
             An unmodified script reports an averaging round between two steps with first = last + 1.
             A process that knows only its local loss sends the lists own_loss and own_weight instead of loss.
             It sends neither if another process reports the loss.
loss         first, last, loss (a list). The driver computes it from the local losses of all ranks.
balance      shares (the local batch sizes from the next step on, by rank), reason.
usage        Sent about once a second: pid, cpu_percent (100 is one core), rss_bytes, peak_rss_bytes.
             With a GPU also gpu_bytes, peak_gpu_bytes and, if available, gpu_percent.
memory       peak_bytes (in a step) and held_bytes (between steps) of the first steps, relative to the process's
             memory before it built the model.
measured     Before the run: world, carrier (the transport), latency_s, bytes_per_s (per worker, with all links busy).
             With ``compress=auto`` also compress, why, ways (each candidate's traffic and compute per exchange).
trying       text, a progress message before the run.
equivalence  Before the run: text, detail, tolerance, update_tolerance, by_shares, steps. Each step has difference,
             loss, loss_difference, name, shape, worst, own, update_difference, update_name.
eval         The validation metrics by name, including loss.
best         With --keep-best, after a better checkpoint is saved and at the end: metric, direction, step, metrics.
ended_early  reason. --stop-early or the privacy budget ends the run at this step.
clients      At an evaluation: clients (their numbers), metrics (per client, with the server's model), personal (per
             client, with its personalized model).
rounds       At an evaluation, totals so far: rounds, reported (client updates), dropped (by reason), received and
             sent (bytes of all clients), staleness (in server steps), hours (of the virtual clock). times and examples
             are 101 quantiles of the clients' participation counts and dataset sizes, relative to the mean.
privacy      The differential privacy spent so far: round (counting repeated ones), epsilon, budget (the limit on
             epsilon), delta, text (the guarantee).
site         From `weft serve`: text, about a site that connects or leaves. The first one also has the address.
sites        connected (the names of the sites), waiting (those that the server is waiting for).
participation  At an evaluation: updates (the number of each site's updates that were used).
mixed        From each peer, when all peers average their models: at (the step), digest (of the average), taken (each
             contributor's number, exchanges and total weight since the previous average).
agreed       Once per such average: at, peers, digest, distance (of the peers from the average, relative to its norm).
log          The values that a script has logged, by name.
tracker      text. It is displayed but not stored.
saved        path, seconds, bytes. background is set if the launcher wrote it from a snapshot.
resumed      path, step, and the pattern and world that saved the checkpoint.
open         address, most, key. Up to ``most`` workers may join at the address, using the key file if there is one.
joined       member, host. A worker joined the running job.
quorum       present, needed (--min-workers). Training waits while present < needed.
left         member, role, cause. Training continues without this process.
back         A replacement for a killed server is up and needs copies of the state.
fault        text. `weft chaos` sent a signal to a process. Observers do not receive this event.
failed       cause, traceback.
restarted    attempt, from_step.
recovered    seconds, from detecting a failure until the first step after the restart.
resized      workers, before, reason, notes (on any state that is dropped). The run continues with another world size.
copied       host, command. That host keeps a copy of the run, which the command resumes there.
warning      text. If once is set, the launcher drops the event when it has already logged the same text.
stopped      reason.
finished     metrics, seconds.
"""

from __future__ import annotations

import errno
import math
import os
import time
from collections.abc import Iterator
from io import FileIO
from pathlib import Path
from typing import Any

import msgspec

from weft.serialization.bounded_json import read_json_lines

VERSION = 1


class Event(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One entry of the event log.

    Attributes:
        time: Seconds since the Unix epoch.
        member: The process that sent the event. The driver is -1.
        step: The number of updates applied so far.
    """

    kind: str
    time: float = msgspec.field(default_factory=time.time)
    role: str = "worker"
    member: int = -1
    step: int = 0
    values: dict[str, Any] = msgspec.field(default_factory=dict)
    v: int = VERSION


_encoder = msgspec.json.Encoder()


class EventLog:
    """An unbuffered, append-only event file. A crash can damage only its last line."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("a+b", buffering=0)
        truncate_partial_line(self._file)

    def write(self, event: Event) -> None:
        """Append ``event``. If the disk is full, remove the partial line and raise OSError."""
        line = _encoder.encode(event) + b"\n"
        written = self._file.write(line) or 0
        if written < len(line):
            self._file.truncate(self._file.seek(0, os.SEEK_END) - written)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def close(self) -> None:
        self._file.close()


def truncate_partial_line(file: FileIO) -> None:
    """Truncate the incomplete last line left by a writer that was killed or ran out of disk space.

    Otherwise the next line would be appended to it, and both would be lost.
    """
    end = file.seek(0, os.SEEK_END)
    start = end
    while start > 0:
        begin = max(0, start - (1 << 16))
        file.seek(begin)
        found = (file.read(start - begin) or b"").rfind(b"\n")
        if found >= 0:
            start = begin + found + 1
            break
        start = begin
    if start < end:
        file.truncate(start)


def read_events(path: Path) -> Iterator[Event]:
    """Yield the events in order. Skip an incomplete last line, whose writer was killed or is still writing."""
    return read_json_lines(path, Event)


def losses_of(event: Event) -> Iterator[tuple[int, float]]:
    """Yield (step, global batch loss) for each step in ``event``. Several processes may report the same step."""
    if event.kind in ("ticks", "loss"):
        for step, loss in enumerate(event.values.get("loss", ()), event.values["first"]):
            yield step, math.nan if loss is None else loss  # JSON has no NaN


class LossAggregator:
    """Combines the local losses that the ranks report into the mean loss of each global batch."""

    def __init__(self, members: int) -> None:
        self.members = members
        self._open: dict[int, list[float]] = {}  # by step: weighted sum, total weight, number of ranks

    def resize(self, members: int) -> None:
        """Expect ``members`` ranks from now on, and discard incomplete steps."""
        self.members = members
        self._open.clear()

    def add(self, tick: Event) -> Event | None:
        """Record one rank's local losses from a "ticks" event.

        Return a "loss" event for the steps that all ranks have now reported, or None if there are no such steps. Each
        rank must report its steps in order.
        """
        values = tick.values
        done: list[float | None] = []
        last = 0
        for step, loss, weight in zip(
            range(values["first"], values["last"] + 1), values["own_loss"], values["own_weight"], strict=True
        ):
            entry = self._open.setdefault(step, [0.0, 0.0, 0])
            entry[0] += weight * (math.nan if loss is None else loss) if weight else 0.0
            entry[1] += weight
            entry[2] += 1
            if entry[2] >= self.members:
                del self._open[step]
                mean = entry[0] / entry[1] if entry[1] else math.nan
                if step > last + 1:  # a lost rank never reported the steps in between
                    done = []
                done.append(mean if math.isfinite(mean) else None)
                last = step
        if not done:
            return None
        return Event(
            kind="loss", role="driver", step=last, values={"first": last - len(done) + 1, "last": last, "loss": done}
        )
