"""The sum of clipped per-example gradients, for DP-SGD.

The task's loss only ever sees one example at a time, in a loop or under ``vmap``. One example therefore cannot
influence the gradient of another, whatever the model does.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Literal, NamedTuple, cast, get_args

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.func import vmap
from torch.utils._pytree import tree_flatten, tree_unflatten

from weft.data.partition import Indices
from weft.engine.evaluation.metrics import evaluating
from weft.engine.feed.batches import check_loss, count_examples, differentiable_loss
from weft.engine.model.precision import full_precision
from weft.engine.step.exchange import trainable
from weft.engine.update import EPSILON
from weft.patterns.federated.client.functional import TOLERANCE, substituted
from weft.task import Task

#: From fastest to slowest. "factored" is "vmap", but derives the gradients of Linear and Conv2d layers from their
#: inputs and output gradients. It never builds the per-example gradients of Linear weights.
Method = Literal["factored", "vmap", "loop"]
CHUNK_BYTES = 32 << 20  # the memory for the per-example gradients that are computed at once
PROBE_EXAMPLES = 4


class Layer(NamedTuple):
    """A Linear or Conv2d layer that processes one row or image per example, and the names of its parameters."""

    module: nn.Module
    weight: str
    bias: str | None  # None unless it is trainable
    output_shape: torch.Size  # for one example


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
        self.task = task
        self.model = model
        self.load = load
        self.clip = clip
        self.method = method
        self.params = trainable(model)
        self._layers: list[Layer] | None = None if method == "factored" else []

    @torch.no_grad()
    def __call__(self, indices: Indices) -> list[Tensor]:
        """Return one sum per trainable parameter. ``indices`` may be empty."""
        sums = {name: torch.zeros_like(p) for name, p in self.params.items()}
        if self.method == "loop":
            for k in range(len(indices)):
                if count_examples(self.task, batch := self.load(indices[k : k + 1])):
                    self._add(sums, self._of_one(batch), {})
        elif len(indices):
            if self._layers is None:
                self._layers = self._factorable_layers(self.load(indices[:1]))
            linear = {layer.weight for layer in self._layers if isinstance(layer.module, nn.Linear)}
            nbytes = sum(p.nbytes for name, p in self.params.items() if name not in linear)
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
        if not finite.all():
            scale = scale[finite]
            rows = {name: each[finite] for name, each in rows.items()}
            factored = {name: (outputs[finite], inputs[finite]) for name, (outputs, inputs) in factored.items()}
        for name, each in rows.items():
            sums[name].add_((scale.to(each) @ each).view(sums[name].shape))
        for name, (outputs, inputs) in factored.items():
            sums[name].addmm_((outputs * scale.to(outputs)[:, None]).T, inputs)

    @torch.enable_grad()
    def _of_one(self, batch: Any) -> dict[str, Tensor]:
        loss = differentiable_loss(self.task.loss(self.model, batch), self.model)
        check_loss(loss, self.task)
        gradients = torch.autograd.grad(loss, list(self.params.values()), materialize_grads=True)
        return {name: gradient[None] for name, gradient in zip(self.params, gradients, strict=True)}

    def _of_many(
        self, batch: Any, layers: Sequence[Layer]
    ) -> tuple[dict[str, Tensor], dict[str, tuple[Tensor, Tensor]]]:
        """Compute per-example gradients, as the arguments of ``_add``.

        Each example gets its own view of the parameters outside ``layers``, and its own zero that is added to the
        output of each layer. The losses are computed under ``vmap``, and one ordinary backward pass then yields the
        gradients of all views and zeros. That has less overhead than ``vmap(grad(...))``.
        """
        leaves, spec = tree_flatten(batch)
        covered = {name for layer in layers for name in (layer.weight, layer.bias)}
        others = [name for name in self.params if name not in covered]
        shared = [self.params[layer.weight].new_zeros(layer.output_shape) for layer in layers]
        shared += [self.params[name].detach() for name in others]
        per_example = [each.expand(len(leaves[0]), *each.shape).requires_grad_() for each in shared]
        called: list[Layer] = []

        def loss_of(*tensors: Tensor) -> tuple[Tensor, ...]:
            inputs: list[Tensor] = []

            def record(k: int, module: nn.Module, args: Any, output: Tensor) -> Tensor:
                if layers[k] in called or output.shape != layers[k].output_shape:
                    raise RuntimeError(f"The layer of {layers[k].weight!r} was used differently in the first batch.")
                called.append(layers[k])
                inputs.append(args[0])
                return output + tensors[k]

            views = {self.params[name]: view for name, view in zip(others, tensors[len(layers) :])}
            with _hooked([layer.module for layer in layers], record), substituted(self.model, views):
                return self.task.loss(self.model, tree_unflatten(tensors[len(per_example) :], spec)), *inputs

        with torch.enable_grad():
            losses, *inputs = vmap(loss_of, randomness="different")(*per_example, *(leaf[:, None] for leaf in leaves))
            gradients = torch.autograd.grad(losses.sum(), per_example, materialize_grads=True)
        full = dict(zip(others, gradients[len(layers) :], strict=True))
        factored = {}
        for layer, x in zip(called, inputs, strict=True):
            outputs = gradients[layers.index(layer)]
            if isinstance(conv := layer.module, nn.Conv2d):
                outputs = outputs.reshape(len(x), conv.out_channels, -1)  # (examples, out, positions)
                full[layer.weight] = outputs @ _patches(conv, x.to(outputs))
                outputs = outputs.sum(2)
            else:
                outputs = outputs.reshape(len(x), -1)
                factored[layer.weight] = outputs, x.reshape(len(x), -1).to(outputs)
            if layer.bias:
                full[layer.bias] = outputs
        return full, factored

    def _factorable_layers(self, batch: Any) -> list[Layer]:
        """Return the Linear and plain Conv2d layers that process exactly one row or image of a one-example batch.

        A layer is left out if anything else uses its parameters, such as a penalty or a tied layer.
        """
        modules = {f"{name}.".lstrip("."): each for name, each in self.model.named_modules() if _is_plain(each)}
        shapes: list[list[torch.Size]] = [[] for _ in modules]
        with (
            _hooked([*modules.values()], lambda k, module, args, output: shapes[k].append(output.shape)),
            torch.enable_grad(),
        ):
            uses = _count_uses(self.task.loss(self.model, batch))
        layers = []
        for (prefix, module), seen in zip(modules.items(), shapes, strict=True):
            weight = f"{prefix}weight"
            bias = f"{prefix}bias"
            dims = 3 if isinstance(module, nn.Conv2d) else 1
            is_sole_user = all(uses[p] <= 1 for p in module.parameters())
            if weight in self.params and is_sole_user and len(seen) == 1 and seen[0][:-dims].numel() == 1:
                layers.append(Layer(module, weight, bias if bias in self.params else None, seen[0]))
        return layers


def _count_uses(loss: Tensor) -> Counter[Tensor]:
    """Return the number of operations in the autograd graph of ``loss`` that read each parameter."""
    uses = Counter[Tensor]()
    seen = set[Any]()
    nodes = [loss.grad_fn] if loss.grad_fn else []
    while nodes:
        for child, _ in nodes.pop().next_functions:
            if hasattr(child, "variable"):
                uses[cast(Any, child).variable] += 1
            elif child is not None and child not in seen:
                seen.add(child)
                nodes.append(child)
    return uses


def _is_plain(module: nn.Module) -> bool:
    if type(module) is nn.Conv2d:
        return module.groups == 1 and module.padding_mode == "zeros" and not isinstance(module.padding, str)
    return type(module) is nn.Linear


def _patches(conv: nn.Conv2d, images: Tensor) -> Tensor:
    """Return the inputs of each output position, with shape (examples, positions, in * kernel elements)."""
    x = F.pad(images.reshape(len(images), *images.shape[-3:]), [int(conv.padding[k]) for k in (1, 1, 0, 0)])
    for dim, size, stride, dilation in zip((2, 3), conv.kernel_size, conv.stride, conv.dilation, strict=True):
        x = x.unfold(dim, (size - 1) * dilation + 1, stride)[..., ::dilation]  # faster than F.unfold on a CPU
    return x.permute(0, 1, 4, 5, 2, 3).reshape(len(x), -1, x.shape[2] * x.shape[3]).mT


@contextlib.contextmanager
def _hooked(modules: Sequence[nn.Module], hook: Callable[..., Any]) -> Iterator[None]:
    """Call ``hook(index, module, args, output)`` after the forward pass of each module."""
    with contextlib.ExitStack() as hooks:
        for k, module in enumerate(modules):
            hooks.enter_context(module.register_forward_hook(partial(hook, k), prepend=True))
        yield


@full_precision()
def fastest_method(task: Task, model: nn.Module, load: Callable[[Indices], Any], examples: int) -> Method:
    """Return the fastest method that gives the same gradients as the loop on a few examples.

    Args:
        load: Returns the batch for the given dataset indices.
        examples: The size of the training set.
    """
    if task.collate is not None:  # padding to the longest example would let one example change another's input
        return "loop"
    indices = np.unique(np.linspace(0, examples - 1, PROBE_EXAMPLES).astype(np.int64))
    for method in get_args(Method)[:-1]:
        with contextlib.suppress(Exception):  # the task's code can raise anything under vmap
            candidate = ClippedGradients(task, model, load, 1.0, method)
            candidate(indices)  # once in training mode
            with evaluating(model):  # without dropout
                actual = candidate(indices)
                expected = ClippedGradients(task, model, load, 1.0)(indices)
            largest = max(float(each.abs().max()) for each in expected if each.numel())
            close = partial(torch.allclose, rtol=0, atol=TOLERANCE[expected[0].dtype] * largest / 10)
            if all(map(close, actual, expected)):
                return candidate.method
    return "loop"
