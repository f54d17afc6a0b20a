"""A check that a Hugging Face ``device_map`` keeps a model on its worker's device."""

from __future__ import annotations

import warnings

import torch
from torch import nn

from weft.engine.model.huggingface_meta import is_transformers_model
from weft.engine.model.quantized_layers import quantized_layers
from weft.errors import Incompatible
from weft.utils.manual_pages import with_page

REMEDY = (
    'Pass device_map={"": self.device} in model(). If the model does not fit on one GPU, omit device_map and use '
    "--pattern sharded."
)


def check_device_map(model: nn.Module) -> None:
    """Raise Incompatible if a new model was loaded onto several devices, or is tied to another worker's GPU.

    A model that can simply be moved only gets a warning. Workers must check too, because a fixed GPU such as
    ``{"": 0}`` is the right one in the preflight.
    """
    for module in model.modules():
        places = set(vars(module).get("hf_device_map", {}).values())
        if len(places) > 1 or "disk" in places:
            names = sorted(f"cuda:{place}" if isinstance(place, int) else str(place) for place in places)
            raise Incompatible(
                f"The device_map of {type(module).__name__} puts it on {', '.join(names)}. Each worker keeps its model "
                f"on its own device, and leaves the other GPUs to the other workers. {REMEDY}"
            )
        if not (places or is_transformers_model(module)):  # transformers does not record a map with a single device
            continue
        foreign = [p.device for p in module.parameters() if p.is_cuda and p.device.index != torch.cuda.current_device()]
        if not foreign:
            continue
        text = (
            f"{type(module).__name__} was loaded onto {foreign[0]}, but this worker's GPU is "
            f"cuda:{torch.cuda.current_device()}, so all workers would fill the same GPU. {REMEDY}"
        )
        if places or quantized_layers(module):  # accelerate's hooks or the scales would stay behind
            raise Incompatible(text)
        warnings.warn(with_page(text, "pretrained"), stacklevel=2)
        return
