"""FedAvg baseline in Flower's simulator. It prints the seconds per round and the validation accuracy as JSON.

python federated_flower.py DIGITS.npz mlp|cnn CLIENTS_A_ROUND ROUNDS
"""

from __future__ import annotations

import itertools
import json
import logging
import os
import sys
import time
import warnings

warnings.simplefilter("ignore")
os.environ |= {"FLWR_TELEMETRY_ENABLED": "0", "RAY_USAGE_STATS_ENABLED": "0", "OMP_NUM_THREADS": "1"}
os.environ["PYTHONPATH"] = os.path.dirname(os.path.abspath(__file__))  # for the processes that Ray starts


import torch  # noqa: E402
from federated_common import accuracy, make_model, read, train  # noqa: E402
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict  # noqa: E402
from flwr.clientapp import ClientApp  # noqa: E402
from flwr.serverapp import Grid, ServerApp  # noqa: E402
from flwr.serverapp.strategy import FedAvg  # noqa: E402
from flwr.simulation import run_simulation  # noqa: E402

path, kind, sample, rounds = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
logging.getLogger("flwr").setLevel(logging.ERROR)
torch.set_num_threads(1)
client_app, server_app = ClientApp(), ServerApp()
known = {}  # per-process cache


@client_app.train()
def fit(message: Message, context: Context) -> Message:
    if not known:
        torch.set_num_threads(1)
        known["digits"], known["model"] = read(path), make_model(kind)
    x, y = known["digits"].clients[int(context.node_config["partition-id"])]
    model = known["model"]
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    train(model, x, y)
    content = {"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord({"num-examples": len(x)})}
    return Message(content=RecordDict(content), reply_to=message)


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    times = []
    strategy = FedAvg(fraction_train=sample / 100, fraction_evaluate=0.0, min_available_nodes=100)
    result = strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(make_model(kind).state_dict()),
        num_rounds=rounds,
        evaluate_fn=lambda number, arrays: times.append(time.perf_counter()),
    )
    model = make_model(kind)
    model.load_state_dict(result.arrays.to_torch_state_dict())
    seconds = [b - a for a, b in itertools.pairwise(times)]
    print(json.dumps({"seconds": seconds, "accuracy": accuracy(model, read(path).test)}), flush=True)


if __name__ == "__main__":
    resources = {"client_resources": {"num_cpus": 1, "num_gpus": 0.0}}
    run_simulation(server_app=server_app, client_app=client_app, num_supernodes=100, backend_config=resources)
