"""The sum of clipped per-example gradients, for DP-SGD.

The task's loss only ever sees one example at a time, in a loop or under ``vmap``. One example therefore cannot
influence the gradient of another, whatever the model does.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Literal, get_args

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.utils._pytree import tree_flatten, tree_unflatten

from weft.data.partition import Indices
from weft.patterns.federated.client.task_loss import TOLERANCE, Loss
from weft.patterns.training.batches import check_loss
from weft.patterns.training.evaluation import evaluating
from weft.patterns.training.exchange import trainable
from weft.patterns.update import EPSILON
from weft.task import Task

#: From fastest to slowest. "factored" is "vmap" without building the per-example gradients of Linear weights.
Method = Literal["factored", "vmap", "loop"]
CHUNK_BYTES = 32 << 20  # the memory for the per-example gradients that are computed at once
PROBE_EXAMPLES = 4


class ClippedGradients:
    """Computes the sum of per-example gradients, each scaled to an L2 norm of at most ``clip``.

    An example whose gradient is not finite counts as zero.

    Args:
        load: Loads the batch with the given example indices.
        method: How to compute the gradients. ``fastest_method`` finds one that suits the task.
    """

    def __init__(
        self, task: Task, model: nn.Module, load: Callable[[Indices], Any], clip: float, method: Method = "loop"
    ) -> None:
        self.task, self.model, self.load, self.clip, self.method = task, model, load, clip, method
        self.params, self._loss = trainable(model), Loss(task, model)
        self._layers: dict[str, nn.Linear] | None = None if method == "factored" else {}

    @torch.no_grad()
    def __call__(self, indices: Indices) -> list[Tensor]:
        """Return one sum per trainable parameter. ``indices`` may be empty."""
        sums = {name: torch.zeros_like(p) for name, p in self.params.items()}
        if self.method == "loop":
            for k in range(len(indices)):
                self._add(sums, self._of_one(self.load(indices[k : k + 1])), {})
        elif len(indices):
            if self._layers is None:
                self._layers = self._factorable_layers(self.load(indices[:1]))
            nbytes = sum(p.nbytes for name, p in self.params.items() if name not in self._layers)
            size = max(1, CHUNK_BYTES // max(1, nbytes))
            for begin in range(0, len(indices), size):
                self._add(sums, *self._of_many(self.load(indices[begin : begin + size]), self._layers))
        return list(sums.values())

    def _add(
        self, sums: Mapping[str, Tensor], full: Mapping[str, Tensor], factored: Mapping[str, tuple[Tensor, Tensor]]
    ) -> None:
        """Clip per-example gradients and add them to ``sums``.

        Args:
            full: Gradients of shape (examples, *shape).
            factored: Pairs of shape (examples, out) and (examples, in), whose outer products are the gradients.
        """
        rows = {name: gradient.reshape(len(gradient), -1) for name, gradient in full.items()}
        norm = partial(torch.linalg.vector_norm, dim=1)
        norms = [*map(norm, rows.values()), *(norm(outputs) * norm(inputs) for outputs, inputs in factored.values())]
        total = norm(torch.stack(norms, 1))
        scale = (self.clip / (total + EPSILON)).clamp_(max=1.0)
        finite = total.isfinite()
        kept = slice(None) if finite.all() else finite
        scale = scale[kept]
        for name, each in rows.items():
            sums[name].add_((scale.to(each) @ each[kept]).view(sums[name].shape))
        for name, (outputs, inputs) in factored.items():
            sums[name].addmm_((outputs[kept] * scale.to(outputs)[:, None]).T, inputs[kept])

    @torch.enable_grad()
    def _of_one(self, batch: Any) -> dict[str, Tensor]:
        loss = self.task.loss(self.model, batch)
        check_loss(loss, self.task)
        live = {name: p for name, p in self.params.items() if p.requires_grad}  # the loss may freeze some
        gradients = torch.autograd.grad(loss, list(live.values()), materialize_grads=True)
        return {name: gradient[None] for name, gradient in zip(live, gradients, strict=True)}

    def _of_many(
        self, batch: Any, layers: Mapping[str, nn.Linear]
    ) -> tuple[dict[str, Tensor], dict[str, tuple[Tensor, Tensor]]]:
        """Compute per-example gradients under ``vmap``, as the arguments of ``_add``.

        The weight gradient of a Linear layer is the outer product of its output gradient and its input. The output
        gradient is obtained as the gradient of a zero that is added to the output.
        """
        leaves, spec = tree_flatten(batch)

        def loss_of(params: Any, zeros: Any, example: Sequence[Tensor]) -> tuple[Tensor, dict[str, Tensor]]:
            inputs: dict[str, Tensor] = {}

            def record(name: str, layer: nn.Module, args: Any, output: Tensor) -> Any:
                if name in inputs:
                    raise RuntimeError(f"The layer of {name!r} is called more often than in the first batch.")
                inputs[name] = args[0].reshape(-1)
                return output + zeros[name]

            with _hooked(layers, record):
                one = tree_unflatten([leaf[None] for leaf in example], spec)
                return functional_call(self._loss, params, (one,)), inputs

        params = {f"model.{name}": p.detach() for name, p in self.params.items() if name not in layers}
        zeros = {name: layer.weight.new_zeros(layer.out_features) for name, layer in layers.items()}
        per_example = vmap(grad(loss_of, (0, 1), has_aux=True), (None, None, 0), randomness="different")
        (full, outputs), inputs = per_example(params, zeros, leaves)
        factored = {name: (outputs[name], inputs[name].to(outputs[name])) for name in inputs}
        return {name.removeprefix("model."): gradient for name, gradient in full.items()}, factored

    def _factorable_layers(self, batch: Any) -> dict[str, nn.Linear]:
        """Return the Linear layers that process exactly one row of a one-example batch, by the name of their weight."""
        modules = {f"{name}.weight".lstrip("."): module for name, module in self.model.named_modules()}
        layers = {name: each for name, each in modules.items() if type(each) is nn.Linear and name in self.params}
        rows = Counter[str]()
        with _hooked(layers, lambda name, layer, args, output: rows.update({name: output.shape[:-1].numel()})):
            self.task.loss(self.model, batch)
        return {name: layer for name, layer in layers.items() if rows[name] == 1}


@contextlib.contextmanager
def _hooked(layers: Mapping[str, nn.Module], hook: Callable[..., Any]) -> Iterator[None]:
    """Call ``hook(name, layer, args, output)`` after the forward pass of each layer."""
    with contextlib.ExitStack() as hooks:
        for name, layer in layers.items():
            hooks.enter_context(layer.register_forward_hook(partial(hook, name), prepend=True))
        yield


def fastest_method(task: Task, model: nn.Module, load: Callable[[Indices], Any], examples: int) -> Method:
    """Return the fastest method that gives the same gradients as the loop on a few of the ``examples``."""
    if task.collate is not None:  # padding to the longest example would let one example change another's input
        return "loop"
    indices = np.unique(np.linspace(0, examples - 1, PROBE_EXAMPLES).astype(np.int64))
    for method in get_args(Method)[:-1]:
        with contextlib.suppress(Exception):  # the task's code can raise anything under vmap
            candidate = ClippedGradients(task, model, load, 1.0, method)
            candidate(indices)  # once in training mode
            with evaluating(model):  # without dropout
                found, expected = candidate(indices), ClippedGradients(task, model, load, 1.0)(indices)
            largest = max(float(each.abs().max()) for each in expected if each.numel())
            close = partial(torch.allclose, rtol=0, atol=TOLERANCE[expected[0].dtype] * largest / 10)
            if all(map(close, found, expected)) and all(p.requires_grad for p in candidate.params.values()):
                return candidate.method
    return "loop"
