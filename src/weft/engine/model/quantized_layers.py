"""Support for the 4-bit and 8-bit layers of bitsandbytes, whose scales are neither parameters nor buffers."""

from __future__ import annotations

import copy
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor, nn

from weft.engine.facts import Casting
from weft.errors import Incompatible
from weft.internals.integrations import QUANTIZED_LAYERS
from weft.utils.dtype_names import dtype_name


def quantized_layers(model: nn.Module) -> dict[str, Any]:
    """Return the layers of ``model`` that have a quantized weight, by the name of that weight."""
    library = sys.modules.get("bitsandbytes.nn")
    if library is None:
        return {}
    layers = {}
    for name, p in model.named_parameters(remove_duplicate=False):
        owner, _, attribute = name.rpartition(".")
        if isinstance(p, library.Params4bit | library.Int8Params) and attribute == "weight" and not p.requires_grad:
            layers[name] = model.get_submodule(owner)
    if layers:
        QUANTIZED_LAYERS.require()
    return layers


def scales_of(model: nn.Module) -> Iterator[Tensor]:
    """Yield the tensors that must be copied together with the quantized weights."""
    for layer in quantized_layers(model).values():
        state = getattr(layer.weight, "quant_state", None)
        if state is not None:
            yield state.absmax
            if state.nested:  # double quantization
                yield state.offset
                yield state.state2.absmax
        elif getattr(layer.weight, "SCB", None) is not None:
            yield layer.weight.SCB


def load_scales(model: nn.Module, state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Load the entries that 4-bit layers save but cannot load, and return the rest of the state_dict ``state``."""
    rest: Any = copy.copy(state)  # keeps the module versions in ``_metadata``
    for name, layer in quantized_layers(model).items():
        weight = layer.weight
        saved = {key: rest.pop(key).clone() for key in state if key.startswith(f"{name}.")}
        if saved:
            weight.quant_state = type(weight.quant_state).from_dict(saved, weight.device)
            layer.quant_state = weight.quant_state
        elif hasattr(weight, "SCB") and weight.SCB is None:
            # An 8-bit layer loads its scales into the weight, from which its first forward pass removes them.
            weight.SCB = layer.state.SCB
    return rest  # type: ignore[no-any-return]


def prevent_repacking(model: nn.Module) -> None:
    """Keep an evaluation from converting 4-bit weights to the inference format of CPUs with AVX512-BF16.

    That format rounds the scales for good, and has no backward pass.
    """
    for layer in quantized_layers(model).values():
        if getattr(layer, "support_avx512bf16_for_cpu", False):
            layer.support_avx512bf16_for_cpu = False


def check_not_cast(model: nn.Module, casting: Casting, who: str) -> None:
    """Raise Incompatible if ``casting`` would convert a floating-point tensor that holds packed 4-bit values."""
    for name, layer in quantized_layers(model).items():
        dtype = dtype_name(layer.weight.dtype)
        if layer.weight.is_floating_point() and dtype != casting.dtype and name not in casting.model:
            raise Incompatible(
                f"{who}'s model packs the 4-bit weight {name!r} into a {dtype} tensor. Casting the model to "
                f"{casting.dtype} would destroy it. Leave quant_storage (bnb_4bit_quant_storage) at uint8."
            )


def check_not_quantized(model: nn.Module, who: str) -> None:
    """Raise Incompatible if a model that is to be split has a quantized weight."""
    for name in quantized_layers(model):
        raise Incompatible(
            f"{who}'s model has the quantized weight {name!r}. A pattern that splits the model would separate it from "
            "its scales, which bitsandbytes keeps outside the parameters. Use --pattern allreduce, or load the model "
            "without quantization."
        )
