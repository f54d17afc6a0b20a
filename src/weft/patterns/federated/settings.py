"""The options of the ``federated`` pattern, their validation, and the values derived from them."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Literal

from weft.aggregate.combine import Combine
from weft.codecs.spec import AUTO, NONE, STANDALONE_CODECS, parse
from weft.engine.pattern import Pattern
from weft.engine.step_options import BLOCK_OPTIONS
from weft.errors import ConfigError, Incompatible, UnknownName
from weft.patterns.federated.device_simulation import Devices
from weft.patterns.federated.options import Personal, Server
from weft.patterns.federated.privacy_options import Privacy, Secure
from weft.utils.arithmetic import ceil_div
from weft.utils.fields import option_field

DEFAULT_CLIENTS = 10  # the default number of clients
PRIVATE_EPOCHS = 20  # the longest default run under differential privacy, because longer runs need more noise
NESTED: dict[str, Any] = {
    "server": Server,
    "combine": Combine,
    "devices": Devices,
    "personal": Personal,
    "privacy": Privacy,
    "secure": Secure,
}
MEMORY_OPTIONS = ("accumulate", "recompute", "autocast")  # they lower the memory of a client's step
ROUNDS = 10  # the minimum number of rounds that the suggested options aim for


@dataclass(frozen=True)
class FederatedOptions(Pattern):
    clients: int = option_field(
        0,
        "Number of clients. Examples are split among them by --partition (random by default). 0 uses the "
        f"task's client_of, or {DEFAULT_CLIENTS} clients.",
    )
    sample: int = option_field(0, "Clients sampled per round. 0 selects all.")
    buffer: int = option_field(
        0,
        "Asynchronous rounds (FedBuff): `sample` clients train concurrently, and the server steps after this "
        "many reports.",
    )
    rounds: int = option_field(0, "Number of rounds. 0 derives it from --epochs or --steps.")
    local_epochs: int = option_field(1, "Epochs that each client trains per round.")
    local_steps: int = option_field(0, "Steps that each client takes per round, in place of local_epochs.")
    stragglers: float = option_field(
        0.0, "Fraction of a round's clients that complete only a random part of their steps."
    )
    partial: bool = option_field(
        False, "Accept partial updates from stragglers, as in FedProx, instead of dropping them."
    )
    weights: Literal["auto", "examples", "uniform"] = option_field(
        "auto",
        "Weight clients by their examples (the task's num_examples) or uniformly. auto is uniform with a "
        "robust rule or FedDyn, and by examples otherwise.",
    )
    prox: float = option_field(
        0.0, "Add prox/2 times the squared distance from the global model to the loss (FedProx)."
    )
    control: bool = option_field(False, "Correct client drift with per-client control variates (SCAFFOLD).")
    dynamic: float = option_field(
        0.0, "Strength (alpha) of the FedDyn regularizer. Each client keeps a correction between rounds."
    )
    normalise: bool = option_field(False, "Normalize client updates by their number of local steps (FedNova).")
    stack: Literal["auto", "on", "off"] = option_field(
        "auto", "Vectorize training across clients. auto does so when it is possible and faster."
    )
    compress: str = option_field(
        NONE, f"Codec for client updates, as NAME[:ARGUMENTS]: {NONE}, {', '.join(STANDALONE_CODECS)}."
    )
    compress_values: Literal["none", "bf16", "int8"] = option_field(
        "none", "Codec for the parameters that clients receive. The server keeps full precision."
    )
    server: Server = option_field(
        Server(), "Server optimizer, applied to the mean update. Set its fields with server.lr= etc."
    )
    combine: Combine = option_field(
        Combine(), "Aggregation rule for Byzantine clients. Set its fields with combine.f= etc."
    )
    devices: Devices = option_field(
        Devices(), "Simulated device speed and availability. Set its fields with devices.mbit= etc."
    )
    personal: Personal = option_field(Personal(), "Personalization method. Set its fields with personal.epochs= etc.")
    privacy: Privacy = option_field(
        Privacy(), "Differential privacy. Set privacy.epsilon=, privacy.delta= and privacy.clip=."
    )
    secure: Secure = option_field(
        Secure(), "Secure aggregation: the server learns only the sum. Set secure.threshold= and secure.range=."
    )
    accumulate: int = option_field(1, "Number of micro-batches per step of a client. More use less memory.")
    recompute: bool = option_field(False, BLOCK_OPTIONS["recompute"])
    autocast: Literal["none", "bf16"] = option_field("none", "Mixed precision with torch.autocast.")

    def __post_init__(self) -> None:
        self._resolve_presets()
        self._check_memory_options()
        self._check_protection()
        self._check_counts()
        if self.prox and self.normalise:
            raise Incompatible(
                f"normalise=True is not supported with prox={self.prox}, because the proximal term changes the "
                "effective number of steps. Use only one of them."
            )
        self._check_stragglers()
        self._check_buffer()
        if self.combine.robust:
            self._check_robust_rule()
        self._check_drift_correction()
        if self.compress != NONE:
            self._check_codec()
        for name, strength in (("prox", self.prox), ("dynamic", self.dynamic)):
            if not (strength >= 0 and math.isfinite(strength)):
                raise ConfigError(
                    f"{name}={strength} is invalid. Use a positive number such as 0.01, or 0 to disable it."
                )

    def _resolve_presets(self) -> None:
        """Replace the short forms of nested options, such as ``secure=True``, with their objects."""
        secure: object = self.secure
        if isinstance(secure, bool):
            object.__setattr__(self, "secure", Secure(secure))
        for name, kind in NESTED.items():
            if isinstance(preset := getattr(self, name), str):  # the Python API also accepts preset names
                if preset not in kind.presets:
                    raise UnknownName.of(f"{name} of federated", preset, kind.presets)
                object.__setattr__(self, name, kind.presets[preset])

    def _check_memory_options(self) -> None:
        if self.accumulate < 1:
            raise ConfigError(f"accumulate={self.accumulate} is invalid. Use 1 (no accumulation) or more.")
        if self.autocast not in ("none", "bf16"):
            raise Incompatible(
                f"autocast={self.autocast} is not supported in federated training, where clients do not scale the "
                "loss. Use autocast=bf16 or autocast=none."
            )
        if self.memory_option and self.stack == "on":
            raise Incompatible(
                f"{self.memory_option} trains one client at a time to save memory, but stack=on trains many at once. "
                "Remove one of the two options."
            )
        if self.memory_option and self.privacy:
            raise Incompatible(
                f"{self.memory_option} is not supported with privacy={self.privacy}, because the checks of a private "
                "run do not cover it. Remove the option, and use a smaller --batch to save memory."
            )

    def _check_counts(self) -> None:
        minimums = {"clients": 0, "sample": 0, "buffer": 0, "rounds": 0, "local_epochs": 1, "local_steps": 0}
        for name, least in minimums.items():
            if (value := getattr(self, name)) < least:
                raise ConfigError(f"{name}={value} is invalid. Use an integer of {least} or more.")
        if self.local_steps and self.local_epochs != 1:
            raise ConfigError(
                f"local_epochs={self.local_epochs} and local_steps={self.local_steps} both set the length of local "
                "training. Use only one of them."
            )
        if self.clients and self.sample > self.clients:
            raise ConfigError(f"sample={self.sample} exceeds clients={self.clients}. Use at most {self.clients}.")

    def _check_stragglers(self) -> None:
        if not 0 <= self.stragglers <= 1:
            raise ConfigError(f"stragglers={self.stragglers} is invalid. Use a fraction from 0 to 1.")
        if self.partial and not self.stragglers:
            raise ConfigError("partial=True has no effect without stragglers. Set stragglers=0.5, for example.")
        if self.stragglers and self.devices:
            raise Incompatible(
                f"stragglers={self.stragglers} and devices={self.devices.kind} both determine which clients are slow. "
                "Use only one of them."
            )

    def _check_buffer(self) -> None:
        if self.clients and self.buffer > self.clients:
            raise ConfigError(f"buffer={self.buffer} exceeds clients={self.clients}. Use at most {self.clients}.")
        if self.buffer and not self.devices:
            raise ConfigError(
                f"buffer={self.buffer} needs simulated devices to determine when each client reports. Set "
                "devices=phones or devices=silos."
            )
        if self.buffer and (self.corrects_drift or self.combine.robust):
            other = f"combine={self.combine.rule}" if self.combine.robust else self._correction_option
            raise Incompatible(
                f"buffer={self.buffer} allows stale updates from earlier rounds, but the {other} option assumes that "
                "all updates come from the same round. Use only one of the two options."
            )

    def _check_robust_rule(self) -> None:
        if self.weights == "examples":
            raise Incompatible(
                f"weights=examples is not supported with combine={self.combine.rule}. A robust rule weights all "
                "clients equally, because a Byzantine client could overstate its number of examples. Remove the "
                "weights option."
            )
        if other := next((name for name in ("control", "dynamic", "normalise") if getattr(self, name)), ""):
            raise Incompatible(
                f"{other}={getattr(self, other)} trusts every client, so a Byzantine client could use it to "
                f"bypass the robust aggregation of combine={self.combine.rule}. Use only one of the two options."
            )

    def _check_drift_correction(self) -> None:
        if self.dynamic and (other := next((n for n in ("prox", "control", "normalise") if getattr(self, n)), "")):
            raise Incompatible(f"dynamic={self.dynamic} already corrects client drift. Remove the {other} option.")
        if self.corrects_drift and self.personal.parts:
            raise Incompatible(
                f"The {self._correction_option} option requires all parameters to be shared, but "
                f"personal={self.personal.rule} keeps some parameters private to each client. Remove one of the two "
                "options, or use personal=ditto."
            )

    def _check_codec(self) -> None:
        if self.compress == AUTO or parse(self.compress).name not in STANDALONE_CODECS:
            raise Incompatible(
                f"compress={self.compress} is not supported in federated training, where each client must "
                f"compress its update independently with a fixed codec. Use one of {', '.join(STANDALONE_CODECS)}."
            )
        if self.corrects_drift:
            raise Incompatible(
                f"The {self._correction_option} option needs the exact client updates, but "
                f"compress={self.compress} is lossy. Remove one of the two options. You can still use "
                "compress_values to compress the model that clients receive."
            )

    def _check_protection(self) -> None:
        """Reject the options that would break the guarantee of differential privacy or of secure aggregation."""
        privacy = bool(self.privacy)
        secure = bool(self.secure)
        per_client = self.privacy.level == "client"
        uncovered = "the privacy accounting does not cover"
        for applies, option, why in (
            (privacy, "control", f"{uncovered} the control variates, which are computed without noise"),
            (privacy, "dynamic", f"{uncovered} the corrections that clients keep between rounds"),
            (privacy, "normalise", f"{uncovered} rescaled updates"),
            (privacy, "buffer", f"{uncovered} asynchronous rounds"),
            (privacy, "combine", "robust rules cannot tell noise from an attack, and the accounting assumes a sum"),
            (privacy, "personal", "personalized models are trained and evaluated without noise"),
            (per_client, "compress", "a lossy codec can push an update beyond the clipping norm"),
            (per_client, "stragglers", "the accounting requires each client to be sampled independently"),
            (per_client, "devices", "the accounting requires each client to be sampled independently"),
            (per_client and self.weights == "examples", "weights", "one large client could outweigh the noise"),
            (secure, "combine", "a robust rule needs the individual updates, and the server sees only their sum"),
            (secure, "compress", "masked updates are random numbers, and a lossy codec would break their sum"),
            (secure, "buffer", "the masks cancel only among the clients of one synchronous round"),
            (secure, "control", "the control variates would reach the server unmasked"),
            (secure, "dynamic", "the server's correction needs a second, unweighted sum"),
            (
                secure,
                "normalise",
                "its weights depend on which clients drop out, which is unknown when they are masked",
            ),
        ):
            if applies and (value := getattr(self, option)) != getattr(FederatedOptions, option):
                raise Incompatible(
                    f"{option}={value} is not supported with {self.protection}, because {why}. Remove one of the "
                    "options."
                )
        if per_client and self.secure.range != Secure.range:
            raise Incompatible("secure.range has no effect with privacy=client, where privacy.clip sets it. Remove it.")

    @property
    def memory_option(self) -> str:
        """The first of the ``MEMORY_OPTIONS`` that is turned on, with its value, or ""."""
        for name in MEMORY_OPTIONS:
            if (value := getattr(self.step_options, name)) != getattr(FederatedOptions, name):
                return f"{name}={value}"
        return ""

    @property
    def protection(self) -> str:
        """The privacy options that are turned on, as they are written on the command line."""
        return " and ".join(f"{name}={value}" for name in ("privacy", "secure") if (value := getattr(self, name)))

    @property
    def corrects_drift(self) -> bool:
        """Whether clients keep a drift correction between rounds (SCAFFOLD or FedDyn)."""
        return self.control or self.dynamic > 0

    @property
    def _correction_option(self) -> str:
        """The name of the option that turned on the drift correction."""
        return "control" if self.control else "dynamic"

    @property
    def weighting(self) -> str:
        """The client weighting with "auto" resolved: "examples" or "uniform"."""
        if self.weights != "auto":
            return self.weights
        is_uniform = self.combine.robust or self.dynamic > 0 or self.privacy.level == "client"
        return "uniform" if is_uniform else "examples"

    def clients_per_round(self, clients: int) -> int:
        """Return the number of client updates per round, given the total number of ``clients``."""
        return self.buffer or self.concurrency(clients)

    def invited(self, clients: int) -> int:
        """Return the most clients that exchange keys in a round of secure aggregation, including later dropouts."""
        if self.privacy.level == "client":
            return clients  # all take part, so that the sample stays secret
        return min(clients, math.ceil(self.clients_per_round(clients) * self.devices.over))

    def client_rate(self, clients: int) -> float:
        """Return the probability with which client-level privacy samples each of the ``clients`` in a round."""
        return self.clients_per_round(clients) / clients

    def concurrency(self, clients: int) -> int:
        """Return the number of clients that train concurrently, given the total number of ``clients``."""
        return self.sample or clients

    def steps_of(self, examples: int, batch: int) -> int:
        """Return the number of steps per round for a client with ``examples`` examples."""
        return self.local_steps or self.local_epochs * ceil_div(examples, batch)

    def examples_of(self, examples: int, batch: int, steps: int = 0) -> int:
        """Return how many examples a client processes in one round, counting repeats.

        Args:
            examples: The size of the client's dataset.
            batch: The batch size.
            steps: The number of steps that the client takes, or 0 for the configured number.
        """
        passes, more = divmod(steps or self.steps_of(examples, batch), ceil_div(examples, batch))
        return passes * examples + more * batch

    @property
    def correction_name(self) -> str:
        return "SCAFFOLD" if self.control else f"FedDyn ({self.dynamic:g})"

    @property
    def algorithm(self) -> str:
        """A description of the configured algorithm, using the names from the papers."""
        parts = []
        if self.prox:
            parts.append(f"FedProx ({self.prox:g})")
        if self.corrects_drift:
            parts.append(self.correction_name)
        if self.normalise:
            parts.append("FedNova")
        if self.buffer > 0:
            parts.append(f"FedBuff ({self.buffer})")
        if not parts:
            parts.append("FedAvg")
        if self.server != Server():
            parts.append(f"server {self.server}")
        if self.combine.robust:
            parts.append(f"combined by {self.combine}")
        if self.personal.rule != "none":
            parts.append(str(self.personal))
        if self.privacy:
            parts.append(f"{self.privacy}-level privacy")
        if self.secure:
            parts.append("secure aggregation")
        return ", ".join(parts)

    @property
    def uses_error_feedback(self) -> bool:
        """Whether clients keep error-feedback residuals between rounds."""
        return self.compress != NONE and parse(self.compress).choice.biased

    @property
    def has_client_state(self) -> bool:
        """Whether clients keep state between rounds. If so, each worker must checkpoint the state of its clients."""
        return self.corrects_drift or self.personal.has_personal_params or self.uses_error_feedback
