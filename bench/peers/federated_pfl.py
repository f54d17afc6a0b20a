"""Single-process FedAvg baseline in pfl-research. It prints the seconds per round and validation accuracy as JSON.

python federated_pfl.py DIGITS.npz mlp|cnn CLIENTS_A_ROUND ROUNDS
"""

from __future__ import annotations

import json
import logging
import sys
import time
import types
import warnings

warnings.simplefilter("ignore")

import torch  # noqa: E402
from federated_common import BATCH, LR, accuracy, make_model, read  # noqa: E402
from pfl.aggregate.simulate import SimulatedBackend  # noqa: E402
from pfl.algorithm.base import NNAlgorithmParams  # noqa: E402
from pfl.algorithm.federated_averaging import FederatedAveraging  # noqa: E402
from pfl.callback.base import TrainingProcessCallback  # noqa: E402
from pfl.data.dataset import Dataset  # noqa: E402
from pfl.data.federated_dataset import FederatedDataset  # noqa: E402
from pfl.data.sampling import get_user_sampler  # noqa: E402
from pfl.hyperparam import NNTrainHyperParams  # noqa: E402
from pfl.metrics import Metrics  # noqa: E402
from pfl.model.pytorch import PyTorchModel  # noqa: E402


def loss(self: torch.nn.Module, x: torch.Tensor, y: torch.Tensor, eval: bool = False) -> torch.Tensor:
    return torch.nn.functional.cross_entropy(self(x), y)


class Clock(TrainingProcessCallback):
    def __init__(self) -> None:
        self.times = [time.perf_counter()]

    def after_central_iteration(self, aggregate_metrics, model, *, central_iteration):
        self.times.append(time.perf_counter())
        return False, Metrics()


if __name__ == "__main__":
    path, kind, sample, rounds = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
    logging.disable(logging.CRITICAL)
    torch.set_num_threads(1)
    digits, module, clock = read(path), make_model(kind), Clock()
    module.loss = types.MethodType(loss, module)
    module.metrics = types.MethodType(lambda self, *data, **options: {}, module)
    model = PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), lr=1.0))
    sampler = get_user_sampler("minimize_reuse", list(range(len(digits.clients))))
    users = FederatedDataset(lambda user: Dataset(list(digits.clients[user]), user_id=str(user)), sampler)
    FederatedAveraging().run(
        NNAlgorithmParams(rounds, evaluation_frequency=rounds + 1, train_cohort_size=sample, val_cohort_size=0),
        SimulatedBackend(training_data=users, val_data=None),
        model,
        NNTrainHyperParams(local_batch_size=BATCH, local_num_epochs=1, local_learning_rate=LR),
        callbacks=[clock],
        send_metrics_to_platform=False,
    )
    seconds = [b - a for a, b in zip(clock.times, clock.times[1:], strict=False)]
    print(json.dumps({"seconds": seconds, "accuracy": accuracy(module, digits.test)}), flush=True)
