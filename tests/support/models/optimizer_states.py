"""Optimizers whose state is more than tensors in their parameter's dtype."""

from __future__ import annotations

import torch


def sgd_with_momentum_in(dtype, params):
    optimizer = torch.optim.SGD(params, lr=0.01, momentum=0.9)
    for p in optimizer.param_groups[0]["params"]:
        optimizer.state[p]["momentum_buffer"] = torch.zeros_like(p, dtype=dtype)
    return optimizer


class Stepwise(torch.optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {"lr": 0.01, "state_dtype": torch.bfloat16})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    p.sub_(self.direction(p, self.state[p], group["state_dtype"]), alpha=group["lr"])


class Nested(Stepwise):
    """Keeps two moments of different dtypes in a list, and plain values that torch's loader would convert."""

    def direction(self, p, state, dtype):
        if not state:
            state["moments"] = [torch.zeros_like(p, dtype=dtype), torch.zeros_like(p, dtype=torch.float16)]
            state["notes"] = {"rule": "sum", "shape": p.shape, "decays": (0.9, 0.5)}
        assert state["notes"] == {"rule": "sum", "shape": p.shape, "decays": (0.9, 0.5)}
        for moment, decay in zip(state["moments"], state["notes"]["decays"], strict=True):
            moment.mul_(decay).add_(p.grad.to(moment.dtype))
        return sum(moment.to(p.dtype) for moment in state["moments"])


class Counting(Nested):
    """Counts its steps in an entry that belongs to no parameter, as MADGRAD does."""

    def step(self, closure=None):
        self.state["k"] = self.state.get("k", torch.tensor([0])) + 1
        super().step()

    def direction(self, p, state, dtype):
        return super().direction(p, state, dtype) / self.state["k"].item()


class Int8Tensor(torch.Tensor):
    """Codes and a scale that appear as a float32 tensor."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, codes, scale):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)

    def __init__(self, codes, scale):
        self.codes = codes
        self.scale = scale

    def __tensor_flatten__(self):
        return ["codes", "scale"], None

    @classmethod
    def __tensor_unflatten__(cls, tensors, context, size, stride):
        return cls(**tensors)

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        return func(*[each.codes * each.scale if isinstance(each, cls) else each for each in args], **(kwargs or {}))


class Quantized(Stepwise):
    def direction(self, p, state, dtype):
        moment = p.grad + 0.9 * state["moment"].codes.to(p.dtype) * state["moment"].scale if state else p.grad
        scale = moment.abs().max().clamp(min=1e-12) / 127
        state["moment"] = Int8Tensor((moment / scale).round().to(torch.int8), scale)
        return moment
