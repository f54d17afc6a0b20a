"""Privacy accounting for the Poisson-subsampled Gaussian mechanism, with the PLD accountant of ``dp-accounting``.

Two datasets are neighbors if one has a record that the other lacks.
"""

from __future__ import annotations

import functools
import importlib.util
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from weft.errors import ConfigError

MIN_EPSILON = 0.01
MAX_EPSILON = 1000.0
MIN_DELTA = 1e-12  # the accountant's rounding errors matter below this


class Mechanism(NamedTuple):
    """One noisy sum. Each record takes part with probability ``rate``, and the noise is a multiple of the clip norm."""

    rate: float
    noise_multiplier: float


#: How often each mechanism has been applied to a dataset.
History = Mapping[Mechanism, int]


@dataclass(frozen=True)
class Budget:
    """An (epsilon, delta) guarantee that must not be exceeded."""

    epsilon: float
    delta: float

    def check(self, prefix: str = "privacy.") -> None:
        """Raise ConfigError if a value is out of range. ``prefix`` is put before its name in the message."""
        if not MIN_EPSILON <= self.epsilon <= MAX_EPSILON:
            raise ConfigError(
                f"{prefix}epsilon={self.epsilon:g} is invalid. Use a number from {MIN_EPSILON:g} to {MAX_EPSILON:g}. "
                "Smaller values are more private, and 1 to 8 is common."
            )
        if not MIN_DELTA <= self.delta < 1:
            raise ConfigError(
                f"{prefix}delta={self.delta:g} is invalid. Gaussian noise needs a positive delta. Use a number of at "
                f"least {MIN_DELTA:g} that is well below 1 divided by the number of records, such as 1e-5."
            )

    def check_records(self, records: int, what: str) -> None:
        """Raise ConfigError if delta is so large that publishing a whole record would satisfy the guarantee."""
        if self.delta * records >= 1:
            raise ConfigError(
                f"privacy.delta={self.delta:g} is too large for {records:,} {what}, because it would allow one of them "
                f"to be revealed completely. Use privacy.delta=1e-{math.ceil(math.log10(records)) + 1} or less."
            )

    def spent(self, history: History, precise: bool = True) -> float:
        """Return the epsilon of ``history``. Without ``precise``, return a close upper bound ten times faster."""
        interval = 1e-4 * max(1.0, self.epsilon / 10) * (1 if precise else min(10, math.ceil(10 * self.epsilon)))
        return _epsilon(tuple(sorted(item for item in history.items() if item[1])), self.delta, interval)

    def allows(self, history: History, mechanism: Mechanism, steps: int, planned: int = 0) -> bool:
        """Return True if ``steps`` more applications of ``mechanism`` stay within the budget.

        ``planned`` is the expected total number of applications. It is tried first, because that result is cached.
        """
        total = history.get(mechanism, 0) + steps
        counts = (max(planned, total), total)
        return any(self.spent({**history, mechanism: count}, precise=False) <= self.epsilon for count in counts)

    def calibrate(self, rate: float, steps: int) -> Mechanism:
        """Return the mechanism with the least noise, to within 0.1%, that fits the budget ``steps`` times."""

        def fits(noise: float) -> bool:
            return self.allows({}, Mechanism(rate, noise), steps)

        # Search from above, starting with the noise that needs no sampling, because accounting for little noise is
        # slow.
        high = _library().get_sigma_gaussian(self.epsilon, self.delta) * math.sqrt(steps)
        while not fits(high):
            high *= 2
        while fits(high / 2):
            high /= 2
        low = high / 2
        while high > 1.001 * low:
            middle = math.sqrt(low * high)
            low, high = (low, middle) if fits(middle) else (middle, high)
        return Mechanism(rate, float(high))


def require_accountant() -> None:
    if importlib.util.find_spec("dp_accounting") is None:
        raise ConfigError(
            'Differential privacy needs dp-accounting. Install it with `pip install "dp-accounting>=0.6"`.'
        )


def _library() -> Any:
    require_accountant()
    import dp_accounting

    return dp_accounting


@functools.lru_cache(maxsize=4096)
def _epsilon(history: tuple[tuple[Mechanism, int], ...], delta: float, interval: float) -> float:
    library = _library()
    accountant = library.pld.PLDAccountant(value_discretization_interval=interval)
    for (rate, noise_multiplier), count in history:
        event = library.GaussianDpEvent(noise_multiplier)
        accountant.compose(event if rate == 1 else library.PoissonSampledDpEvent(rate, event), count)
    return float(accountant.get_epsilon(delta))
