"""The `combine` option, which replaces the mean with a Byzantine-robust rule. Torch is imported lazily."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, ClassVar, Literal

from weft.errors import ConfigError, Incompatible
from weft.utils.fields import option_field

if TYPE_CHECKING:
    from torch import Tensor


#: The values of `--attack`. See attacks.py for the updates that attackers send.
ATTACK_NAMES = ("none", "sign_flip", "ipm", "alie", "label_flip", "nan")


@dataclass(frozen=True)
class Combine:
    """The rule that aggregates the updates of several workers, clients or peers.

    On the command line, pick a rule by name and override its fields: ``-o combine=krum -o combine.f=2``.

    Args:
        rule: "mean", or a Byzantine-robust rule: "median", "trimmed" (trimmed mean), "krum", "geometric" (geometric
            median) or "clip" (centered clipping).
        f: Number of Byzantine updates to tolerate. Required by "trimmed", "krum" and ``nearest``.
        nearest: Whether to first replace each update with the mean of its nearest neighbors. This helps on
            heterogeneous data.
        chosen: Number of updates that "krum" averages. A value above 1 gives Multi-Krum.
        radius: Clipping radius of "clip", as a multiple of the median distance.

    Raises:
        ConfigError: If a value is out of range or does not apply to ``rule``.

    Example:
        >>> weft.AllReduce(combine=weft.Combine("krum", f=2))
    """

    presets: ClassVar[Mapping[str, Combine]]

    rule: Literal["mean", "median", "trimmed", "krum", "geometric", "clip"] = option_field(
        "mean", "aggregation rule: the mean, or a Byzantine-robust rule"
    )
    f: int = option_field(0, "number of Byzantine updates to tolerate (for trimmed, krum, and any rule with nearest)")
    nearest: bool = option_field(
        False, "first replace each update with the mean of its nearest neighbors; helps on heterogeneous data"
    )
    chosen: int = option_field(1, "for krum: number of updates to average (more than 1 gives Multi-Krum)")
    radius: float = option_field(1.0, "for clip: clipping radius, as a multiple of the median distance")

    def __post_init__(self) -> None:
        if self.nearest and not self.robust:
            raise Incompatible("combine.nearest=True requires a robust rule, but the rule is mean. Use combine=median.")
        by_number = ("median", "geometric", "clip") if self.nearest else ()
        for name, rules in (("f", ("trimmed", "krum", *by_number)), ("chosen", ("krum",)), ("radius", ("clip",))):
            value = getattr(self, name)
            default = type(self).__dataclass_fields__[name].default
            if self.rule not in rules and value != default:
                users = f"rule {rules[0]}" if len(rules) == 1 else f"rules {', '.join(rules[:-1])} and {rules[-1]}"
                raise Incompatible(
                    f"combine.{name}={value} applies only to the {users}, but the rule is {self.rule}. Remove the "
                    "option, or choose another rule."
                )
        if self.f < (self.nearest or self.rule in ("trimmed", "krum")):
            raise ConfigError(
                f"combine.f={self.f} is invalid. Set it to the number of Byzantine updates to tolerate (1 or more)."
            )
        if self.chosen < 1:
            raise ConfigError(f"combine.chosen={self.chosen} is invalid. Use an integer of 1 or more.")
        if not 0 < self.radius < math.inf:
            raise ConfigError(f"combine.radius={self.radius} is invalid. Use a finite number above 0.")

    @property
    def robust(self) -> bool:
        return self.rule != "mean"

    @property
    def least(self) -> int:
        """The minimum number of updates that the rule needs."""
        return self.least_without(0)

    def max_byzantine(self, members: int) -> int:
        """Return how many Byzantine participants the rule tolerates in a group of size ``members``.

        The mean tolerates none. A robust rule tolerates ``f``, or just under half of the group if ``f`` is not set.
        """
        return (self.f or (members - 1) // 2) if self.robust else 0

    def least_without(self, known: int) -> int:
        """Return the minimum number of updates needed after ``known`` Byzantine participants were excluded."""
        f = max(0, self.f - known)
        return max(2 * f + {"krum": 3}.get(self.rule, 1), self.chosen)

    def __call__(self, rows: Tensor, known: int = 0) -> Tensor:
        """Aggregate the updates.

        Args:
            rows: Finite updates of shape (K, N), where K is at least ``least_without(known)``.
            known: Number of Byzantine participants that were already excluded. It is subtracted from ``f``.

        Returns:
            The aggregate, of shape (N,).
        """
        f = max(0, self.f - known)
        from weft.aggregate import robust

        rules: dict[str, Callable[[Tensor], Tensor]] = {
            "mean": lambda rows: rows.mean(0),
            "median": robust.median,
            "trimmed": partial(robust.trimmed_mean, f=f),
            "krum": partial(robust.krum, f=f, chosen=self.chosen),
            "geometric": robust.geometric_median,
            "clip": partial(robust.centered_clip, radius=self.radius),
        }
        return rules[self.rule](robust.nearest_neighbor_mixing(rows, f) if self.nearest else rows)

    def __str__(self) -> str:
        mixing = " with nearest-neighbor mixing" * self.nearest
        return self.rule + mixing + (f" (up to {self.f} Byzantine)" if self.f else "")


Combine.presets = {
    "mean": Combine(),
    "median": Combine("median"),
    "trimmed": Combine("trimmed", f=1),
    "krum": Combine("krum", f=1),
    "geometric": Combine("geometric"),
    "clip": Combine("clip"),
}
