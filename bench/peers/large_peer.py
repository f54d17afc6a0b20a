"""Baseline for large.py: FSDP2 with torch.distributed.checkpoint, run under torchrun.

The model is built on the meta device, and each rank initializes or loads only its shards. "save" and "async_save" save
after every step. "resume" loads the last checkpoint and takes one step.

Rank 0 prints a JSON object with the time at which the first step ended, and the pause of each save.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from transformers import LlamaConfig, LlamaForCausalLM

WORKERS = 2
BATCH = 4
TOKENS = 16
VOCABULARY = 8000
SAVES = 3
SIZES = {"3M": (128, 512, 4), "30M": (512, 1152, 8), "300M": (1024, 2816, 22)}  # width, MLP width, layers


def make_model(size: str) -> Any:
    width, mlp_width, layers = SIZES[size]
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=width,
        intermediate_size=mlp_width,
        num_hidden_layers=layers,
        num_attention_heads=16,
        use_cache=False,
    )
    return LlamaForCausalLM(config)


def make_data() -> Tensor:
    return torch.randint(VOCABULARY, (16 * BATCH, TOKENS), generator=torch.Generator().manual_seed(0))


def make_optimizer(params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(params, lr=1e-4, fused=True)


def main() -> None:
    # Weft's task imports this module too, and should not pay for these.
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    from torch.distributed.fsdp import fully_shard

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mode", choices=["save", "async_save", "resume"])
    parser.add_argument("size", choices=SIZES)
    parser.add_argument("folder", type=Path)
    args = parser.parse_args()

    dist.init_process_group("gloo")
    mesh = dist.init_device_mesh("cpu", (WORKERS,))
    with torch.device("meta"):
        model = make_model(args.size)
    for module in (*model.model.layers, model):
        fully_shard(module, mesh=mesh)
    model.to_empty(device="cpu")
    model.model.rotary_emb = type(model.model.rotary_emb)(model.config)  # its buffer is in no checkpoint
    optimizer = make_optimizer(model.parameters())
    batches = make_data().view(-1, WORKERS, BATCH // WORKERS, TOKENS)[:, dist.get_rank()]
    step_ends: list[float] = []
    pauses: list[float] = []

    def state() -> dict[str, Any]:
        return dict(zip(("model_state_dict", "optim_state_dict"), get_state_dict(model, optimizer), strict=True))

    def train(step: int) -> None:
        loss = model(input_ids=batches[step], labels=batches[step]).loss
        assert loss.isfinite()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        step_ends.append(time.time())

    if args.mode == "resume":
        loaded = state()
        dcp.load(loaded, checkpoint_id=args.folder / str(SAVES - 1))
        set_state_dict(model, optimizer, **loaded)
        train(SAVES)
    else:
        model.init_weights()
        # The plan and the staging buffers are reused from one save to the next.
        planner = dcp.DefaultSavePlanner(enable_plan_caching=True)
        on_cpu = StagingOptions(
            use_pinned_memory=False, use_shared_memory=False, use_async_staging=False, use_non_blocking_copy=False
        )
        stager = DefaultStager(on_cpu)
        for step in range(SAVES):
            train(step)
            options = {"checkpoint_id": args.folder / str(step), "planner": planner}
            if args.mode == "save":
                dcp.save(state(), **options)
                pauses.append(time.time() - step_ends[-1])
            else:
                writing = dcp.async_save(state(), async_stager=stager, **options)
                pauses.append(time.time() - step_ends[-1])
                writing.result()  # not counted, because a real run trains for longer than the write takes
    if dist.get_rank() == 0:
        print(json.dumps({"first_step_at": step_ends[0], "pauses": pauses}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
