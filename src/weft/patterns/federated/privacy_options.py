"""Nested options of the ``federated`` pattern: differential privacy and secure aggregation."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, ClassVar, Literal

from weft.errors import ConfigError, Incompatible
from weft.privacy.accounting import Budget
from weft.utils.fields import option_field

MIN_SECURE_CLIENTS = 3  # with two, each could subtract its own update from the sum
MAX_SECURE_CLIENTS = 256  # every pair of clients exchanges keys, so the work grows quadratically


@dataclass(frozen=True)
class Privacy:
    """A differential privacy guarantee for federated learning. Weft calibrates the noise for the planned run.

    On the command line, write ``-o privacy=example -o privacy.epsilon=2``.

    Args:
        level: "example" protects each training example, with DP-SGD on every client. "client" protects each client's
            whole dataset, with noise that the server adds to the sum of clipped updates. "none" disables privacy.
        epsilon: The privacy budget of the whole run. Smaller values are more private.
        delta: The probability with which the guarantee may fail. It must be below 1 / the number of protected records.
        clip: The largest L2 norm of one example's gradient, or of one client's update.

    Raises:
        ConfigError: If a value is out of range, or is set although ``level`` is "none".

    Example:
        >>> weft.run("hospitals", weft.Federated(privacy=weft.Privacy("example", epsilon=2)))
    """

    presets: ClassVar[Mapping[str, Privacy]]

    level: Literal["none", "example", "client"] = option_field(
        "none", "What is protected: each example (DP-SGD), or each client's whole dataset."
    )
    epsilon: float = option_field(3.0, "Privacy budget of the whole run. Smaller is more private.")
    delta: float = option_field(1e-5, "Failure probability. Keep it below 1 / number of records.")
    clip: float = option_field(1.0, "Largest L2 norm of an example's gradient or a client's update.")

    def __post_init__(self) -> None:
        if not self:
            _check_unset(self, "privacy", "privacy=example or privacy=client")
        self.budget.check()
        if not 0 < self.clip < math.inf:
            raise ConfigError(f"privacy.clip={self.clip:g} is invalid. Use a positive number.")

    @property
    def budget(self) -> Budget:
        return Budget(self.epsilon, self.delta)

    def __bool__(self) -> bool:
        return self.level != "none"

    def __str__(self) -> str:
        return self.level


@dataclass(frozen=True)
class Secure:
    """Secure aggregation, with which the server learns only the sum of the clients' updates.

    On the command line, write ``-o secure=true -o secure.threshold=4``. In Python, ``secure=True`` uses the defaults.

    Args:
        enabled: Whether to use secure aggregation.
        threshold: The number of clients that must complete a round, or 0 for a majority of at least three.
        range: The largest absolute value in a client's update. Updates are rounded to multiples of ``range / 2**31``.

    Raises:
        ConfigError: If a value is out of range, or is set although ``enabled`` is False.

    Example:
        >>> weft.run("hospitals", weft.Federated(secure=weft.Secure(True, threshold=4)))
    """

    presets: ClassVar[Mapping[str, Secure]]

    enabled: bool = option_field(False, "Hide individual updates from the server.")
    threshold: int = option_field(0, "Clients that must complete a round. 0 selects a majority of at least 3.")
    range: float = option_field(64.0, "Largest absolute value in an update. The fixed-point step is range / 2**31.")

    def __post_init__(self) -> None:
        if not self:
            _check_unset(self, "secure", "secure=true")
        if self.threshold < 0:
            raise ConfigError(f"secure.threshold={self.threshold} is invalid. Use a majority of a round's clients.")
        if not 0 < self.range < math.inf:
            raise ConfigError(f"secure.range={self.range:g} is invalid. Use a positive number.")

    def threshold_for(self, clients: int) -> int:
        """Return the threshold for a round to which this many ``clients`` are invited."""
        return self.threshold or max(clients // 2 + 1, MIN_SECURE_CLIENTS)

    def check_clients(self, clients: int) -> None:
        """Raise ConfigError unless rounds of this many ``clients`` are possible and safe."""
        if not MIN_SECURE_CLIENTS <= clients <= MAX_SECURE_CLIENTS:
            raise ConfigError(
                f"secure=true needs {MIN_SECURE_CLIENTS} to {MAX_SECURE_CLIENTS} clients per round, but this run has "
                f"{clients}. With fewer, a client could work out the other's update. With more, exchanging keys takes "
                "too long. Change the `clients` or `sample` option."
            )
        if not clients / 2 < self.threshold_for(clients) <= clients:
            why = "can never be met" if self.threshold > clients else "would let the server unmask a single update"
            raise ConfigError(
                f"secure.threshold={self.threshold} {why}, because a round has {clients} clients. Use "
                f"{clients // 2 + 1} to {clients}."
            )

    def __bool__(self) -> bool:
        return self.enabled

    def __str__(self) -> str:
        return str(self.enabled).lower()


def _check_unset(options: Any, prefix: str, switch: str) -> None:
    for each in fields(options):
        if getattr(options, each.name) != each.default:
            raise Incompatible(f"{prefix}.{each.name} has no effect without {switch}. Set that, or remove the option.")


Privacy.presets = {level: Privacy(level) for level in ("none", "example", "client")}
Secure.presets = {"false": Secure(), "true": Secure(True)}
