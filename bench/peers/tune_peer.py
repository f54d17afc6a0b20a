"""Ray Tune baseline for bench/tune.py: a plain PyTorch loop on `digits`, with reused actors and no checkpoints.

python tune_peer.py TRIALS FOLDER
"""

from __future__ import annotations

import os
import sys

os.environ |= {"RAY_USAGE_STATS_ENABLED": "0", "OMP_NUM_THREADS": "1", "TUNE_DISABLE_AUTO_CALLBACK_LOGGERS": "1"}
import ray
from ray import tune
from ray.tune.search.optuna import OptunaSearch


def train(config: dict[str, float]) -> dict[str, float]:
    import torch
    from sklearn.datasets import load_digits
    from torch import nn

    images, labels = load_digits(return_X_y=True)
    x, y = torch.tensor(images, dtype=torch.float32).view(-1, 1, 8, 8) / 16, torch.tensor(labels)
    blocks = [nn.Sequential(nn.Conv2d(a, b, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)) for a, b in ((1, 16), (16, 32))]
    model = nn.Sequential(*blocks, nn.Flatten(), nn.Linear(128, 10))
    optimizer = torch.optim.SGD(model.parameters(), **config, fused=True)
    for _ in range(15):
        for batch in torch.randperm(1442).split(64):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
            optimizer.step()
    return {"accuracy": float((model(x[1442:]).argmax(1) == y[1442:]).float().mean())}


if __name__ == "__main__":
    ray.init(num_cpus=len(os.sched_getaffinity(0)), include_dashboard=False, _node_ip_address="127.0.0.1")
    search = tune.TuneConfig(
        metric="accuracy", mode="max", search_alg=OptunaSearch(), num_samples=int(sys.argv[1]), reuse_actors=True
    )
    space = {"lr": tune.loguniform(1e-4, 1), "momentum": tune.uniform(0, 0.99)}
    found = tune.Tuner(
        train, param_space=space, tune_config=search, run_config=tune.RunConfig(storage_path=sys.argv[2], verbose=0)
    ).fit()
    assert not found.errors, found.errors
