"""A virtual clock that simulates client availability, dropouts and round durations.

The server samples more available clients than it needs, and ends the round when enough have reported (Bonawitz et al.
2019, arXiv 1902.01046). Slow devices therefore contribute less often to training. In asynchronous mode, a new client
starts whenever one reports, and the server steps after a fixed number of reports (FedBuff, Nguyen et al. 2022, arXiv
2106.06639).
"""

from __future__ import annotations

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, ClassVar, Literal, NamedTuple

import numpy as np

from weft.data.seeding import keyed
from weft.data.tables.number_table import read_numbers
from weft.errors import ConfigError, DataError, Incompatible
from weft.utils.fields import option_field
from weft.utils.formatting import format_seconds
from weft.utils.name_lists import counted

DAY_S = 86400.0
HOUR_S = 3600.0
POLL_INTERVAL_S = 600.0  # the interval at which the server polls for available devices
ATTEMPTS = 100  # give up after this many consecutive attempts without a report


@dataclass(frozen=True)
class Devices:
    """The simulated devices of federated clients.

    On the command line, use a preset with optional overrides: ``-o devices=phones -o devices.deadline_s=120``. In
    Python, the presets are in ``Devices.presets``. The constructor does not fill in a preset's values.

    Args:
        kind: "phones", "silos", or "none" to disable the simulation.
        example_s: The training time per example on the median device, in seconds.
        mbit: The bandwidth of the median device in each direction, in Mbit/s.
        spread: The standard deviation of the log training time and the log bandwidth across devices.
        available: The fraction of the day during which a device is available.
        leaves: The fraction of selected clients that disconnect before they report.
        over: The number of clients selected per required client in synchronous rounds.
        deadline_s: The time after which a client is dropped, or 0 for no limit.
        trace: A CSV file with the columns client, from and to (in hours). It replaces ``available``.

    Raises:
        ConfigError: If a value is out of range, or is set although ``kind`` is "none".

    Example:
        >>> devices = weft.Devices("phones", example_s=0.01, mbit=8.0, deadline_s=120)
        >>> pattern = weft.Federated(clients=100, sample=10, devices=devices)
    """

    presets: ClassVar[Mapping[str, Devices]]

    kind: Literal["none", "phones", "silos"] = option_field(
        "none", "Device type: phones (slow, uneven, available for part of the day) or silos (one per site)."
    )
    example_s: float = option_field(0.0, "Seconds of training per example on the median device.")
    mbit: float = option_field(1.0, "Bandwidth of the median device in each direction, in Mbit/s.")
    spread: float = option_field(0.0, "Standard deviation of log speed and log bandwidth across devices.")
    available: float = option_field(1.0, "Fraction of the day during which a device is available.")
    leaves: float = option_field(0.0, "Fraction of selected clients that disconnect before reporting.")
    over: float = option_field(1.0, "Clients selected per required client in synchronous rounds.")
    deadline_s: float = option_field(0.0, "Seconds before a client is dropped. 0 waits until enough have reported.")
    trace: str = option_field(
        "", "CSV file of availability windows with the columns client, from, to (hours). Replaces `available`."
    )

    def __post_init__(self) -> None:
        if self.kind == "none":
            if any(getattr(self, each.name) != each.default for each in fields(self)):
                raise Incompatible("The devices.* options require a device type. Set devices=phones or devices=silos.")
            return
        for name, holds, need in (
            ("example_s", self.example_s > 0, "a positive number"),
            ("mbit", self.mbit > 0, "a positive number"),
            ("spread", 0 <= self.spread <= 5, "a number from 0 to 5"),
            ("available", 0 < self.available <= 1, "a number above 0 and at most 1"),
            ("leaves", 0 <= self.leaves < 1, "a number of at least 0 and below 1"),
            ("over", 1 <= self.over < math.inf, "a number of 1 or more"),
            ("deadline_s", 0 <= self.deadline_s < math.inf, "a positive number, or 0 for no limit"),
        ):
            if not holds:
                raise ConfigError(f"devices.{name}={getattr(self, name)} is invalid. Use {need}.")

    def __bool__(self) -> bool:
        return self.kind != "none"

    def __str__(self) -> str:
        return next((name for name, preset in self.presets.items() if preset == self), f"{self.kind}, changed")


Devices.presets = {
    "none": Devices(),
    "phones": Devices("phones", example_s=0.01, mbit=8.0, spread=0.7, available=0.3, leaves=0.08, over=1.3),
    "silos": Devices("silos", example_s=0.0005, mbit=100.0, spread=0.3),
}


class Round(NamedTuple):
    """The clients of one round and its simulated timing.

    ``begun`` is the start time in seconds since the start of the run. ``dropped`` counts the dropped clients by reason.
    """

    clients: list[int]  # ascending
    begun: float = 0.0
    seconds: float = 0.0
    dropped: Mapping[str, int] = {}
    begins: Sequence[int] = ()  # the model version that each client started from; empty if all used the current one
    parts: Mapping[int, float] = {}  # the fraction of its steps that each straggler completes
    needed: Collection[int] = ()  # the model versions of clients that are still training
    missing: Collection[int] = ()  # the clients that were invited but send no update


class RoundStats:
    """Participation statistics over all rounds so far."""

    def __init__(self, clients: int) -> None:
        self.rounds = 0
        self.seconds = 0.0
        self.total_staleness = 0
        self.times = np.zeros(clients, np.int64)  # the number of reports per client
        self.dropped = Counter[str]()

    def add(self, one: Round) -> None:
        if one.begins:
            self.total_staleness += sum(self.rounds - begin for begin in one.begins)
        self.rounds += 1
        self.seconds += one.seconds
        self.times[one.clients] += 1
        if one.dropped:
            self.dropped.update(one.dropped)

    def state(self) -> dict[str, Any]:
        dropped = {"dropped": dict(self.dropped)} if self.dropped else {}
        return {
            "rounds": self.rounds,
            "seconds": self.seconds,
            "behind": self.total_staleness,
            "times": self.times.tolist(),
        } | dropped

    def load(self, state: Mapping[str, Any]) -> None:
        self.rounds = state["rounds"]
        self.seconds = state["seconds"]
        self.total_staleness = state["behind"]
        self.times = np.asarray(state["times"], np.int64)
        self.dropped = Counter(state.get("dropped", {}))

    @property
    def reported(self) -> int:
        return int(self.times.sum())

    @property
    def staleness(self) -> float:
        """The mean staleness of the client updates, in server steps."""
        return self.total_staleness / max(1, self.reported)


class ActiveClient(NamedTuple):
    """A client that is currently training in an asynchronous simulation.

    Attributes:
        ends: The simulated time at which the client reports or drops out, in seconds.
        version: The version of the global model that the client started from.
        why: "gone" or "late" if the client will drop out, or "" if it will report.
    """

    ends: float
    version: int
    why: str


class Fleet:
    """A population of simulated devices that generates the rounds of a run.

    Args:
        devices: The distribution that the devices are sampled from.
        examples: The number of examples that each client processes per round.
        nbytes: The bytes that a client downloads and uploads per round, in total.
        needed: The number of reports that completes a round.
        seed: The run's seed.
        concurrency: The number of concurrent clients in asynchronous mode, or 0 for synchronous rounds.
    """

    def __init__(
        self, devices: Devices, examples: Sequence[int], nbytes: int, needed: int, seed: int, concurrency: int = 0
    ) -> None:
        self.devices = devices
        self.needed = needed
        self.seed = seed
        self.concurrency = concurrency
        rng = keyed(seed, "devices")
        number = len(examples)
        compute_slowdown, network_slowdown = np.exp(devices.spread * rng.standard_normal((2, number)))
        sending = nbytes * 8e-6 / devices.mbit
        #: The seconds from each client's selection to its report.
        self.duration_s = np.asarray(examples) * devices.example_s * compute_slowdown + sending * network_slowdown
        self.idle_from = rng.random(number) * DAY_S
        self.windows = read_trace(devices.trace, number) if devices.trace else None
        self.period_s = (
            max(end for _, windows in self.windows.items() for _, end in windows) if self.windows else math.inf
        )

    def available(self, at: float) -> np.ndarray[Any, np.dtype[np.int64]]:
        if self.windows is None:
            return np.flatnonzero((at - self.idle_from) % DAY_S < self.devices.available * DAY_S)
        at %= self.period_s  # the trace repeats
        return np.asarray([c for c, windows in self.windows.items() if any(a <= at < b for a, b in windows)], np.int64)

    def rounds(self) -> Iterator[Round]:
        """Yield an infinite, deterministic sequence of rounds."""
        if self.concurrency:
            yield from self._async_rounds()
        at = 0.0
        number = 0
        while True:
            done = self._round(number, at)
            yield done
            at = done.begun + done.seconds
            number = number + 1

    def _round(self, number: int, at: float) -> Round:
        devices = self.devices
        begun = at
        dropped = defaultdict[str, int](int)
        for attempt in range(ATTEMPTS):
            at = self._wait(at)
            rng = keyed(self.seed, "asked", number, attempt)
            available = self.available(at)
            asked = rng.choice(available, min(len(available), math.ceil(self.needed * devices.over)), replace=False)
            gone = rng.random(len(asked)) < devices.leaves
            ends = np.where(gone, math.inf, self.duration_s[asked])
            limit = devices.deadline_s or math.inf
            order = np.argsort(ends, kind="stable")
            reported = order[ends[order] <= min(limit, np.finfo(np.float64).max)][: self.needed]
            dropped["gone"] += int(gone.sum())
            dropped["late"] += len(asked) - int(gone.sum()) - len(reported)
            enough = len(reported) == self.needed
            last = float(ends[reported].max()) if len(reported) else 0.0
            at += last if enough or not devices.deadline_s else limit
            if len(reported):
                clients = sorted(asked[reported].tolist())
                return Round(clients, begun, at - begun, dict(dropped), missing=sorted({*asked.tolist()} - {*clients}))
            if not devices.deadline_s:
                at += POLL_INTERVAL_S
        raise ConfigError(
            f"No simulated device returned an update in round {number + 1} after {ATTEMPTS} attempts. The fastest "
            f"device takes {self.duration_s.min():.3g} s, and devices.deadline_s={devices.deadline_s:g}. Increase "
            "devices.deadline_s, lower devices.leaves, or use fewer local steps."
        )

    def _async_rounds(self) -> Iterator[Round]:
        at = 0.0
        busy = dict[int, ActiveClient]()
        for number in itertools.count():
            begun = at
            rng = keyed(self.seed, "asked", number)
            reported = dict[int, int]()
            dropped = Counter[str]()
            while len(reported) < self.needed:
                if at - begun > ATTEMPTS * DAY_S or dropped.total() > ATTEMPTS * max(self.needed, self.concurrency):
                    raise self._stalled_round(len(reported), dropped, at - begun)
                if room := self.concurrency - len(busy):
                    available = [c for c in self.available(at).tolist() if c not in busy and c not in reported]
                    for client in rng.choice(available, min(room, len(available)), replace=False).tolist():
                        busy[client] = self._ask(client, at, number, rng)
                ends = min((asked.ends for asked in busy.values()), default=math.inf)
                if len(busy) < self.concurrency and ends > at + POLL_INTERVAL_S:
                    at += POLL_INTERVAL_S  # another client may be available by then
                    continue
                at = ends
                self._collect_finished(at, busy, reported, dropped)
            clients = sorted(reported)
            needed = {asked.version for asked in busy.values() if not asked.why}
            yield Round(clients, begun, at - begun, dropped, [reported[c] for c in clients], needed=needed)

    def _collect_finished(
        self, at: float, busy: dict[int, ActiveClient], reported: dict[int, int], dropped: Counter[str]
    ) -> None:
        """Move the ``busy`` clients that have finished by the time ``at`` to ``reported`` or ``dropped``."""
        for client in [c for c, asked in busy.items() if asked.ends <= at]:
            asked = busy.pop(client)
            if asked.why:
                dropped[asked.why] += 1
            elif len(reported) < self.needed:
                reported[client] = asked.version
            else:
                busy[client] = asked  # it finished at the same time, and counts toward the next round

    def _stalled_round(self, num_reported: int, dropped: Mapping[str, int], waited_s: float) -> ConfigError:
        """Return the error for an asynchronous round that does not get enough updates."""
        reasons = {"gone": "disconnected", "late": "missed the deadline"}
        why = ", ".join(f"{many} {reasons[how]}" for how, many in dropped.items())
        return ConfigError(
            f"Only {num_reported} of the {self.needed} required clients returned an update within "
            f"{format_seconds(waited_s)} of simulated time "
            f"({why or 'no other client was available'}). Increase devices.deadline_s or "
            "devices.available, or lower the `buffer` option."
        )

    def _ask(self, client: int, at: float, version: int, rng: np.random.Generator) -> ActiveClient:
        duration_s = float(self.duration_s[client])
        limit = self.devices.deadline_s or math.inf
        if rng.random() < self.devices.leaves:
            return ActiveClient(at + min(rng.random() * duration_s, limit), version, "gone")
        return ActiveClient(at + min(duration_s, limit), version, "late" if duration_s > limit else "")

    def _wait(self, at: float) -> float:
        """Advance the simulated time ``at`` until enough clients are available for a round, and return the new time."""
        until = at + (DAY_S if self.windows is None else self.period_s) + POLL_INTERVAL_S
        while len(self.available(at)) < self.needed:
            at += POLL_INTERVAL_S
            if at > until:
                raise ConfigError(
                    f"A round needs {counted(self.needed, 'client')}, but that many are never available "
                    "at once. Lower the `sample` option, or increase devices.available."
                )
        return at


def read_trace(path: str, clients: int) -> dict[int, list[tuple[float, float]]]:
    """Read each client's availability windows, in seconds. Raise ConfigError if the file is invalid."""
    by_client: dict[int, list[tuple[float, float]]] = {}
    try:
        rows = list(read_numbers(path, ("client", "from", "to")))
    except DataError as error:
        raise ConfigError(
            f"Cannot read devices.trace: {error.message} Table options such as header= cannot be set for a trace "
            "file. Save it as a UTF-8 CSV file with the header 'client,from,to' and lines such as '3,0.5,2' (times "
            "in hours)."
        ) from error
    for line, (number, begin, end) in rows:
        if not number.is_integer() or math.isnan(begin) or math.isnan(end):
            raise ConfigError(
                f"{path}, line {line}: got client={number:g}, from={begin:g}, to={end:g}. Use an integer client "
                "number and two times in hours, such as 3,0.5,2."
            )
        client = int(number)
        windows = by_client.setdefault(client, [])
        last = windows[-1][1] / HOUR_S if windows else 0.0
        if not 0 <= client < clients:
            raise ConfigError(
                f"{path}, line {line}: client {client} does not exist. Use a client from 0 to {clients - 1}."
            )
        if not begin < end < math.inf:
            raise ConfigError(
                f"{path}, line {line}: client {client} has an invalid window from {begin:g} to {end:g}. The end time "
                "must be finite and later than the start time."
            )
        if begin < last:
            earliest = f"the end of the client's previous window ({last:g})" if windows else "time 0"
            raise ConfigError(
                f"{path}, line {line}: client {client} has an invalid window from {begin:g} to {end:g}. It must not "
                f"start before {earliest}."
            )
        windows.append((begin * HOUR_S, end * HOUR_S))
    if not by_client:
        raise ConfigError(f"{path} lists no clients. Add lines of the form client,from,to below the header.")
    return by_client
