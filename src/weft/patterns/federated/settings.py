"""The options of the ``federated`` pattern, their validation, and the values derived from them."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Literal

from weft.aggregate.combine import Combine
from weft.codecs.spec import ALONE, AUTO, NONE, parse
from weft.errors import ConfigError, Incompatible, UnknownName
from weft.patterns.base import Pattern
from weft.patterns.federated.device_simulation import Devices
from weft.patterns.federated.options import Personal, Server

DEALT = 10  # the default number of clients
ROUNDS = 10  # the minimum number of rounds that the suggested options aim for


@dataclass(frozen=True)
class FederatedOptions(Pattern):
    clients: int = field(
        default=0,
        metadata={
            "doc": f"number of clients, to which the examples are dealt as --partition says (random by default); 0: as the task's client_of tells, or {DEALT}"
        },
    )
    sample: int = field(default=0, metadata={"doc": "clients drawn for each round; 0: all"})
    buffer: int = field(
        default=0,
        metadata={
            "doc": "no round waits for its clients: `sample` train at any time, and the server steps when so many have reported (FedBuff)"
        },
    )
    rounds: int = field(default=0, metadata={"doc": "in place of --epochs or --steps; 0: as these say"})
    local_epochs: int = field(default=1, metadata={"doc": "a client's passes over its examples in a round"})
    local_steps: int = field(default=0, metadata={"doc": "in place of local_epochs: steps of each client in a round"})
    stragglers: float = field(
        default=0.0, metadata={"doc": "part of a round's clients that come to a random part of their steps only"}
    )
    partial: bool = field(
        default=False, metadata={"doc": "stragglers send what they have done, as FedProx has it; else they are dropped"}
    )
    weights: Literal["auto", "examples", "uniform"] = field(
        default="auto",
        metadata={
            "doc": "a client counts by its examples (as the task's num_examples counts them), or as any other; auto: by examples in a mean, else uniform"
        },
    )
    prox: float = field(
        default=0.0,
        metadata={"doc": "pulls clients back to where they began by prox/2 times the squared distance (FedProx)"},
    )
    control: bool = field(
        default=False, metadata={"doc": "correct each client's drift by control variates (SCAFFOLD), which it keeps"}
    )
    dynamic: float = field(
        default=0.0,
        metadata={
            "doc": "strength of FedDyn's regulariser (its alpha), for which each client keeps a correction between rounds"
        },
    )
    normalise: bool = field(
        default=False, metadata={"doc": "clients that make more steps do not count for more (FedNova)"}
    )
    stack: Literal["auto", "on", "off"] = field(
        default="auto",
        metadata={
            "doc": "train clients side by side, as one model with a dimension more: auto where it can be and pays"
        },
    )
    compress: str = field(
        default=NONE,
        metadata={"doc": f"codec for client updates: {NONE}, {', '.join(ALONE)}; [:ARGUMENTS] as elsewhere"},
    )
    compress_values: Literal["none", "bf16", "int8"] = field(
        default="none", metadata={"doc": "the parameters that clients receive; the server's stay whole"}
    )
    server: Server = field(
        default=Server(),
        metadata={"doc": "the server's optimizer, which steps along the mean update; or server.lr= and so on"},
    )
    combine: Combine = field(
        default=Combine(), metadata={"doc": "in place of the mean, where clients may lie; or combine.f= and so on"}
    )
    devices: Devices = field(
        default=Devices(),
        metadata={"doc": "a virtual clock: who is available, slow or gone, and hours; or devices.mbit= and so on"},
    )
    personal: Personal = field(
        default=Personal(),
        metadata={"doc": "what each client has for itself, by which it is judged, too; or personal.epochs= and so on"},
    )

    def __post_init__(self) -> None:
        for name, kind in (("server", Server), ("combine", Combine), ("devices", Devices), ("personal", Personal)):
            if isinstance(preset := getattr(self, name), str):  # the Python API also accepts preset names
                if preset not in kind.presets:
                    raise UnknownName.of(f"{name} of federated", preset, kind.presets)
                object.__setattr__(self, name, kind.presets[preset])
        for name, value, least in (
            ("clients", self.clients, 0),
            ("sample", self.sample, 0),
            ("buffer", self.buffer, 0),
            ("rounds", self.rounds, 0),
            ("local_epochs", self.local_epochs, 1),
            ("local_steps", self.local_steps, 0),
        ):
            if value < least:
                raise ConfigError(f"{name}={value} is not possible: give a whole number of {least} or more.")
        if self.local_steps and self.local_epochs != 1:
            raise ConfigError(
                f"local_epochs={self.local_epochs} and local_steps={self.local_steps} both say how long a client trains: give one of them."
            )
        if self.clients and self.sample > self.clients:
            raise ConfigError(
                f"sample={self.sample} cannot be drawn from clients={self.clients}: give at most {self.clients}."
            )
        if self.prox and self.normalise:
            raise Incompatible(
                f"normalise=True divides by what a client's steps add up to, and with prox={self.prox} that is not known: use one of them."
            )
        if not 0 <= self.stragglers <= 1:
            raise ConfigError(f"stragglers={self.stragglers} is not possible: a part of the clients, 0 to 1.")
        if self.partial and not self.stragglers:
            raise ConfigError("partial=True says what stragglers do, and there are none: give stragglers=0.5.")
        if self.stragglers and self.devices:
            raise Incompatible(
                f"stragglers={self.stragglers} are drawn, and devices={self.devices.kind} tell who is slow: use one of them."
            )
        if self.clients and self.buffer > self.clients:
            raise ConfigError(
                f"buffer={self.buffer} clients cannot report of {self.clients}: give at most {self.clients}."
            )
        if self.buffer and not self.devices:
            raise ConfigError(
                f"buffer={self.buffer} takes clients as they come, and nothing says how long each takes: give devices=phones, or silos."
            )
        if self.buffer and (self.corrects or self.combine.robust):
            other = f"combine={self.combine.rule}" if self.combine.robust else "control" if self.control else "dynamic"
            raise Incompatible(
                f"buffer={self.buffer} counts late clients for less, and {other} takes all as of one round: use one of them."
            )
        if self.combine.robust:
            if self.weights == "examples":
                raise Incompatible(
                    f"combine={self.combine.rule} counts every client alike, for one that lies may say that it has many examples: leave weights out."
                )
            if other := next((name for name in ("control", "dynamic", "normalise") if getattr(self, name)), ""):
                raise Incompatible(
                    f"{other}={getattr(self, other)} believes what each client says, and combine={self.combine.rule} does not: use one of them."
                )
        if self.dynamic and (other := next((n for n in ("prox", "control", "normalise") if getattr(self, n)), "")):
            raise Incompatible(f"dynamic={self.dynamic} corrects clients by itself: leave {other} out.")
        if self.corrects and self.personal.parts:
            raise Incompatible(
                f"{'control' if self.control else 'dynamic'} corrects what all clients train together, and with personal={self.personal.rule} a part is each client's own: use one of them, "
                "or personal=ditto."
            )
        if self.compress != NONE:
            if self.compress == AUTO or parse(self.compress).name not in ALONE:
                raise Incompatible(
                    f"compress={self.compress} goes by links that clients do not have, or needs all of them at once: use one of {', '.join(ALONE)}."
                )
            if self.corrects:
                raise Incompatible(
                    f"{'control' if self.control else 'dynamic'} corrects by what clients sent, which compress={self.compress} changes: use one of them, or "
                    "compress_values."
                )
        for name, strength in (("prox", self.prox), ("dynamic", self.dynamic)):
            if not (strength >= 0 and math.isfinite(strength)):
                raise ConfigError(f"{name}={strength} is not possible: 0 (none) or a positive number, such as 0.01.")

    @property
    def corrects(self) -> bool:
        """Whether clients keep a drift correction between rounds (SCAFFOLD or FedDyn)."""
        return self.control or self.dynamic > 0

    @property
    def counts(self) -> str:
        """The client weighting with "auto" resolved: "examples" or "uniform"."""
        alike = self.combine.robust or self.dynamic > 0
        return ("uniform" if alike else "examples") if self.weights == "auto" else self.weights

    def drawn(self, clients: int) -> int:
        """Return the number of client updates per round, given the total number of ``clients``."""
        return self.buffer or self.under_way(clients)

    def under_way(self, clients: int) -> int:
        """Return the number of clients that train concurrently, given the total number of ``clients``."""
        return self.sample or clients

    def steps_of(self, examples: int, batch: int) -> int:
        """Return the number of steps per round for a client with ``examples`` examples."""
        return self.local_steps or self.local_epochs * -(-examples // batch)

    def examples_of(self, examples: int, batch: int, steps: int = 0) -> int:
        """Return the number of examples that a client processes in ``steps`` steps, or in a full round if that is 0."""
        passes, more = divmod(steps or self.steps_of(examples, batch), -(-examples // batch))
        return passes * examples + more * batch

    @property
    def corrected(self) -> str:
        return "SCAFFOLD" if self.control else f"FedDyn ({self.dynamic:g})"

    @property
    def algorithm(self) -> str:
        """A description of the configured algorithm, using the names from the papers."""
        prox = [f"FedProx ({self.prox:g})"] * bool(self.prox)
        parts = prox + [self.corrected] * self.corrects + ["FedNova"] * self.normalise
        server = [f"server {self.server}"] * (self.server != Server())
        server += [f"combined by {self.combine}"] * self.combine.robust
        personal = [str(self.personal)] * (self.personal.rule != "none")
        parts += [f"FedBuff ({self.buffer})"] * (self.buffer > 0)
        return ", ".join([*(parts or ["FedAvg"]), *server, *personal])

    @property
    def leaves_unsent(self) -> bool:
        """Whether clients keep error-feedback residuals between rounds."""
        return self.compress != NONE and parse(self.compress).choice.biased

    @property
    def each_keeps(self) -> bool:
        """Whether clients keep any state between rounds, which each worker must then save."""
        return self.corrects or self.personal.stays or self.leaves_unsent
