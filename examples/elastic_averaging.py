"""A pattern of your own: Elastic Averaging SGD (Zhang, Choromanska and LeCun 2015, arXiv 1412.6651).

    weft run digits-mlp --pattern examples/elastic_averaging.py:ElasticAveraging -o every=4 --workers 2

Each worker trains its own model. An elastic force ties the models to a shared center, which is the result.
"""

from dataclasses import dataclass

import torch

import weft


@dataclass(frozen=True)
class ElasticAveraging(weft.CustomPattern):
    """Local training, with the workers and a center pulled toward each other."""

    # The fields are the options: -o every=4 -o pull=0.9
    every: int = 4
    pull: float = 0.9  # the paper's beta: how far the center moves toward the workers' mean

    def __post_init__(self) -> None:
        if self.every < 1:
            raise weft.ConfigError(f"every={self.every} is invalid. Use 1 or more.")
        if not 0 < self.pull <= 1:
            raise weft.ConfigError(f"pull={self.pull} is invalid. Use a number above 0 and at most 1.")

    @property
    def period(self) -> int:
        return self.every

    def setup(self, worker: weft.Worker) -> None:
        # Checkpoints include worker.state, so a restart continues exactly.
        worker.state["center"] = {name: p.clone() for name, p in worker.params.items()}

    def after_optimizer_step(self, worker: weft.Worker) -> None:
        if worker.step % self.every:
            return
        center = worker.state["center"]
        alpha = self.pull / worker.world_size

        # Move this worker toward the center.
        forces = {}
        for name, p in worker.params.items():
            forces[name] = alpha * (p - center[name])
            p.sub_(forces[name])

        # Move every copy of the center by the sum of the opposite forces.
        worker.all_reduce(forces.values())
        for name, force in forces.items():
            center[name].add_(force)

    def evaluated_parameters(self, worker: weft.Worker) -> dict[str, torch.Tensor]:
        return worker.state["center"]
