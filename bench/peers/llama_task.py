"""A Llama from transformers with 13M parameters and random tokens, for split.py, its baseline and scale.py."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import weft


class Llama(weft.Task):
    def __init__(self, seq_len: int = 128, layers: int = 8, width: int = 384) -> None:
        self.layers = layers
        self.width = width
        self.seq_len = seq_len

    def model(self) -> nn.Module:
        from transformers import LlamaConfig, LlamaForCausalLM

        config = LlamaConfig(
            vocab_size=256,
            hidden_size=self.width,
            intermediate_size=self.width * 8 // 3,
            num_hidden_layers=self.layers,
            num_attention_heads=8,
            num_key_value_heads=4,
            use_cache=False,
        )
        return LlamaForCausalLM(config)

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        tokens = torch.randint(256, (1026, self.seq_len), generator=torch.Generator().manual_seed(0))
        return TensorDataset(tokens[2:]), TensorDataset(tokens[:2])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        (tokens,) = batch
        return model(input_ids=tokens, labels=tokens).loss

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.AdamW(params, lr=1e-4)
