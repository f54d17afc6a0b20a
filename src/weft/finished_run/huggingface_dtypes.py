"""The dtypes that ``from_pretrained`` gives a model's tensors and config when it is asked for one dtype."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

import msgspec
import torch

from weft.engine.model.huggingface_meta import Pretrained
from weft.finished_run.huggingface_weights import build_skeleton
from weft.internals.integrations import DIFFUSERS_FLOAT32_MODULES, TRANSFORMERS_FLOAT32_MODULES
from weft.utils.dtype_names import dtype_name


def config_with_dtype(config: str, dtype: torch.dtype) -> str:
    """Replace the dtype in a transformers config and in its sub-configs, such as ``text_config``."""

    def replaced(fields: dict[str, Any]) -> dict[str, Any]:
        is_config = "model_type" in fields
        return fields | {"dtype": dtype_name(dtype)} if is_config and "dtype" in fields else fields

    return json.dumps(json.loads(config, object_hook=replaced))


def float32_rule(model: Pretrained, dtype: torch.dtype | None) -> Callable[[str], bool]:
    """Return a function that is True for the state_dict keys that stay in float32 when ``model`` loads in ``dtype``."""
    if dtype is None or dtype == torch.float32 or not model.is_builtin:
        return lambda key: False
    if model.library == "diffusers":
        DIFFUSERS_FLOAT32_MODULES.require()
        modules = set(build_skeleton(model)._keep_in_fp32_modules or ())
        return lambda key: not modules.isdisjoint(key.split("."))

    TRANSFORMERS_FLOAT32_MODULES.require()
    skeleton = skeleton_in(model, dtype)
    globs = list(skeleton._keep_in_fp32_modules_strict or ())
    if dtype == torch.float16:
        globs += skeleton._keep_in_fp32_modules or ()
    # Some layers create a tensor in float32 whatever the default dtype is, and loading preserves that.
    explicit = {key for key, tensor in skeleton.state_dict().items() if tensor.dtype == torch.float32}
    return lambda key: key in explicit or any(re.search(glob.replace("*", ".*"), key) for glob in globs)


def skeleton_in(model: Pretrained, dtype: torch.dtype) -> Any:
    """Build a transformers model on the meta device with ``dtype`` as the default, as ``from_pretrained`` does."""
    default = torch.get_default_dtype()
    torch.set_default_dtype(dtype)
    try:
        return build_skeleton(msgspec.structs.replace(model, config=config_with_dtype(model.config, dtype)))
    finally:
        torch.set_default_dtype(default)
