"""TorchRec's sharded tables with their fused optimizer, on CPUs: torchrun tables_torchrec.py ROWS STEPS RULE."""

import json
import resource
import statistics
import sys
import time

import torch
import torch.distributed as dist
import torchrec
from click_model import BAG, BATCH, LR, TABLES, WIDTH, make_examples, make_head
from torch import nn
from torch.distributed.optim import _apply_optimizer_in_backward
from torchrec.distributed.planner import EmbeddingShardingPlanner, ParameterConstraints, Topology

NAMES = [f"table{k}" for k in range(TABLES)]


class Clicks(nn.Module):
    def __init__(self, rows):
        super().__init__()
        configs = [torchrec.EmbeddingBagConfig(rows // TABLES, WIDTH, name, feature_names=[name]) for name in NAMES]
        self.tables = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))
        self.head = make_head()

    def forward(self, features):
        return self.head(self.tables(features).values())


def main():
    rows, steps = map(int, sys.argv[1:3])
    rule = getattr(torch.optim, sys.argv[3])
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank, world = dist.get_rank(), dist.get_world_size()

    model = Clicks(rows)
    _apply_optimizer_in_backward(rule, model.tables.parameters(), {"lr": LR})
    fused = {name: ParameterConstraints(sharding_types=["table_wise"], compute_kernels=["fused"]) for name in NAMES}
    plan = EmbeddingShardingPlanner(Topology(world, "cpu"), BATCH // world, constraints=fused).collective_plan(model)
    sharded = torchrec.distributed.DistributedModelParallel(model, device=torch.device("cpu"), plan=plan)
    optimizer = rule(model.head.parameters(), lr=LR)

    batches = (each.split(BATCH // world)[rank::world] for each in make_examples(rows, steps))
    lengths = torch.full((TABLES * BATCH // world,), BAG)
    seconds = []
    for ids, labels in zip(*batches, strict=True):
        begun = time.perf_counter()
        features = torchrec.KeyedJaggedTensor(NAMES, ids.transpose(0, 1).flatten(), lengths=lengths)
        optimizer.zero_grad()
        nn.functional.binary_cross_entropy_with_logits(sharded(features), labels).backward()
        optimizer.step()
        seconds.append(time.perf_counter() - begun)
    if rank == 0:
        peak_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6
        print(json.dumps({"examples_per_s": BATCH / statistics.mean(seconds[steps // 4 :]), "worker_mb": peak_mb}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
