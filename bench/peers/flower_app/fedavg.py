"""A plain Flower FedAvg app with the model and optimizer of `digits-mlp`. It saves the seconds of each round."""

import itertools
import json
import time
from pathlib import Path

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from torch import nn

SITES, BATCH = 3, 64
client = ClientApp()
server = ServerApp()


def make_model() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


@client.train()
def train(message: Message, context: Context) -> Message:
    (x, y), model = torch.load(context.node_config["site"]), make_model()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, fused=True)
    for rows in torch.randperm(len(x)).split(BATCH):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
        optimizer.step()
    content = {"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord({"num-examples": len(x)})}
    return Message(RecordDict(content), reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    times = []
    result = FedAvg(fraction_evaluate=0.0, min_train_nodes=SITES, min_available_nodes=SITES).start(
        grid=grid,
        initial_arrays=ArrayRecord(make_model().state_dict()),
        num_rounds=context.run_config["rounds"],
        evaluate_fn=lambda number, arrays: times.append(time.perf_counter()),
    )
    assert len(result.train_metrics_clientapp) == context.run_config["rounds"], "a round had no valid reply"
    seconds = [b - a for a, b in itertools.pairwise(times[1:])]  # the first round includes waiting for the nodes
    Path(context.run_config["output"]).write_text(json.dumps(seconds))
