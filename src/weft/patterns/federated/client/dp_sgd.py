"""Local training with DP-SGD (Abadi et al. 2016), for example-level privacy."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field

from weft.data.partition import Indices
from weft.engine.inspection.rng_state import preserve_host_rng, seed_everything
from weft.patterns.federated.client.clipped_gradients import ClippedGradients, Method
from weft.patterns.federated.client.local_training import ClientTrainer, LocalResult
from weft.patterns.federated.rounds import RoundRequest
from weft.privacy.accounting import Mechanism
from weft.privacy.noise import RandomStream


@dataclass(kw_only=True)
class PrivateTrainer(ClientTrainer):
    """A trainer whose every step uses a noisy sum of clipped per-example gradients. It reports no loss.

    The caller must record the steps in a ledger before it releases the update.

    Attributes:
        mechanism_of: Returns the sampling rate and the noise multiplier for a client.
    """

    gradients: ClippedGradients
    mechanism_of: Callable[[int], Mechanism]
    stream: RandomStream = field(default_factory=RandomStream)

    @preserve_host_rng()
    def _take_steps(
        self, client: int, examples: Indices, request: RoundRequest, step: Callable[[], None]
    ) -> LocalResult:
        rate, noise_multiplier = self.mechanism_of(client)
        # With a known seed, adding an example would predictably shift the dropout masks of the others.
        seed_everything(secrets.randbits(63))
        for _ in range(request.steps):
            sums = self.gradients(examples[self.stream.poisson_sample(len(examples), rate)])
            self.stream.add_noise(sums, noise_multiplier * self.gradients.clip)
            for p, total in zip(self.global_model.params, sums, strict=True):
                p.grad = total.div_(rate * len(examples))  # the expected batch size, because the real one is secret
            step()
        return LocalResult(loss=0.0, weight=1.0)


def with_dp_sgd(
    training: ClientTrainer, clip: float, method: Method, mechanism_of: Callable[[int], Mechanism]
) -> PrivateTrainer:
    """Return a private trainer for the same model and data as ``training``.

    Args:
        clip: The maximum norm of each example's gradient.
        mechanism_of: Returns the noise mechanism for a client's number.
    """
    gradients = ClippedGradients(training.task, training.model, training.load, clip, method)
    return PrivateTrainer(**vars(training), gradients=gradients, mechanism_of=mechanism_of)
