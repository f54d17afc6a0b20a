"""A small Qwen3-MoE from transformers with random weights, for experts.py, whose docstring derives the sizes."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import weft

EXPERTS, TOP_K = 64, 2
WIDTH, EXPERT_WIDTH = 256, 96
VOCABULARY = 512
SEQ_LEN, LOCAL_BATCH = 256, 6
#: The expert weights of one layer / the activations that one worker routes to them.
WEIGHTS_PER_ACTIVATION = EXPERTS * 3 * WIDTH * EXPERT_WIDTH / (LOCAL_BATCH * SEQ_LEN * WIDTH * TOP_K)
TRAIN_ROWS, TEST_ROWS = 1024, 8


class MoE(weft.Task):
    def model(self) -> nn.Module:
        from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM

        config = Qwen3MoeConfig(
            vocab_size=VOCABULARY,
            hidden_size=WIDTH,
            moe_intermediate_size=EXPERT_WIDTH,
            num_experts=EXPERTS,
            num_experts_per_tok=TOP_K,
            norm_topk_prob=True,
            num_hidden_layers=4,
            num_attention_heads=4,
            num_key_value_heads=1,
            use_cache=False,
        )
        return Qwen3MoeForCausalLM(config)

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        """Return random walks over the vocabulary. All tokens are equally frequent, but the loss can fall."""
        generator = torch.Generator().manual_seed(0)
        rows = TRAIN_ROWS + TEST_ROWS
        starts = torch.randint(VOCABULARY, (rows, 1), generator=generator)
        strides = torch.randint(1, 5, (rows, SEQ_LEN), generator=generator)
        tokens = (starts + strides.cumsum(1)) % VOCABULARY
        return TensorDataset(tokens[TEST_ROWS:]), TensorDataset(tokens[:TEST_ROWS])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        (tokens,) = batch
        return model(input_ids=tokens, labels=tokens).loss

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.AdamW(params, lr=3e-4, fused=True)
