"""What the preflight has found out about the clients of a federated run."""

from __future__ import annotations

from typing import Literal, NamedTuple

from weft.engine.facts import Facts, FamilyFacts


class NoisePlan(NamedTuple):
    """The calibrated noise for one sampling rate, and the number of noisy steps that it is calibrated for."""

    rate: float
    noise_multiplier: float
    steps: int


class FederatedFacts(FamilyFacts, frozen=True, kw_only=True):
    client_examples: list[int] = []  # the number of training examples of each client
    sites: list[str] = []  # the names of real sites, which take the place of simulated clients
    evaluated_clients: int = 0  # clients that also have validation examples
    personal_params: list[str] = []  # parameters that each client keeps to itself
    is_tensor_dataset: bool = False  # the training set is a TensorDataset with the default collation
    why_not_vectorized: str = ""  # empty once the preflight has found no obstacle to training with vmap
    weight_per_example: float = 1.0  # according to num_examples, in one batch; only measured for secure aggregation
    noise: list[NoisePlan] = []  # under differential privacy
    per_example_method: Literal["factored", "vmap", "loop"] = "loop"  # how DP-SGD computes its gradients


def num_clients(facts: Facts) -> int:
    """Return the number of simulated clients."""
    return len(FederatedFacts.of(facts).client_examples)


def num_sites(facts: Facts) -> int:
    return len(FederatedFacts.of(facts).sites)
