"""Makes transformers' ``from_pretrained`` load a model from its config alone, for a plan.

Only the checkpoint's files are replaced. transformers still chooses the class, applies the arguments, casts, ties and
quantizes, so the model has the structure that a run would get.
"""

from __future__ import annotations

import gc
import inspect
import mmap
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from types import ModuleType
from typing import Any, TypeVar
from weakref import WeakSet

import safetensors.torch
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import _get_current_dispatch_mode

from weft.engine.facts import LARGE_BYTES
from weft.errors import Incompatible
from weft.internals.integrations import PLANNING_FROM_CONFIG
from weft.user_code.import_watch import when_imported
from weft.user_code.patching import Patches

T = TypeVar("T")

NO_FILES = ["stand-in.safetensors"]
HUB_OPTIONS = ("cache_dir", "local_files_only", "proxies", "revision", "subfolder", "token")


class NeedsWeights(BaseException):
    """Raised to abandon a task that uses stand-in values. It is not an Exception, so the task does not catch it."""


def without_weights(plan: Callable[[], T]) -> T:
    """Call ``plan`` with stand-ins for pretrained weights, or with the real ones if the task uses their values.

    A task may store what it computes from a model, or the model itself, and a run would then read that.
    """
    with StandInWeights() as weights:
        with suppress(NeedsWeights):
            return plan()
        weights.is_replacing = False
        gc.collect()
        with suppress(NeedsWeights):
            return plan()
    raise Incompatible(
        "The task keeps a pretrained model in a global variable, and runs or saves it before training. A plan loads "
        "such a model without its weights. Call from_pretrained inside the task's methods."
    )


class StandInWeights(ExitStack):
    """A context in which ``from_pretrained`` finds a checkpoint of arbitrary values for any model."""

    def __init__(self) -> None:
        super().__init__()
        self.is_replacing = True
        self._has_replaced = False
        self._modules = WeakSet[nn.Module]()  # those that have stand-in values
        self._patches = self.enter_context(Patches())
        self._patches.before(torch, "save", self._before_saving)
        self._patches.before(safetensors.torch, "serialize_file", self._before_saving)
        self.enter_context(nn.modules.module.register_module_forward_pre_hook(self._before_forward))
        when_imported("transformers.modeling_utils", self._patch)

    def _patch(self, library: ModuleType) -> None:
        if not self._patches.is_active:
            return
        PLANNING_FROM_CONFIG.require()
        self._patches.around(library, "_get_resolved_checkpoint_files", self._find_files)
        self._patches.around(library, "get_hf_quantizer", self._choose_quantizer)
        self._patches.before(library.PreTrainedModel, "save_pretrained", self._before_saving)

        # It is a class method or a static method, depending on the version, and must remain so.
        method = vars(library.PreTrainedModel)["_load_pretrained_model"]
        library.PreTrainedModel._load_pretrained_model = type(method)(partial(self._load, method.__func__))
        self.callback(setattr, library.PreTrainedModel, "_load_pretrained_model", method)

    def _before_saving(self, *args: Any, **kwargs: Any) -> None:
        if self._modules or (self.is_replacing and self._has_replaced):  # tensors may outlive their model
            raise NeedsWeights

    def _before_forward(self, module: nn.Module, args: Any) -> None:
        if module in self._modules and _get_current_dispatch_mode() is None:  # Weft's modes compute no values
            raise NeedsWeights

    def _find_files(self, find: Callable[..., Any], **arguments: Any) -> Any:
        """Return the checkpoint's files and its index. An adapter is small, and a GGUF file holds the config too."""
        source = arguments["pretrained_model_name_or_path"]
        is_adapter = (arguments.get("transformers_explicit_filename") or "").startswith("adapter_model")
        if not self.is_replacing or source is None or is_adapter or arguments.get("gguf_file"):
            return find(**arguments)
        given = arguments.get("download_kwargs") or arguments
        options = {key: given[key] for key in HUB_OPTIONS if key in given}
        return list(NO_FILES), {"dtype": stored_dtype(source, options)}

    def _choose_quantizer(self, choose: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Have bitsandbytes quantize the stand-ins, which gives the tensors that a quantized checkpoint holds."""
        quantizer, *rest = choose(*args, **kwargs)
        if self.is_replacing and quantizer and quantizer.quantization_config.quant_method == "bitsandbytes":
            quantizer.pre_quantized = False
        return quantizer, *rest

    def _load(self, load: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        call = inspect.signature(load).bind(*args, **kwargs)
        if (call.arguments["checkpoint_files"] or [])[:1] == NO_FILES:
            model = call.arguments["model"]
            self._has_replaced = True
            self._modules.update(model.modules())
            call.arguments.update(state_dict=stand_in_state(model), checkpoint_files=None)
            call.arguments.pop("sharded_metadata", None)
        return load(*call.args, **call.kwargs)


def stored_dtype(source: Any, options: dict[str, Any]) -> torch.dtype:
    """Return the dtype of a checkpoint's weights according to its config.json. Old ones name none, and are float32."""
    from transformers import PretrainedConfig

    with suppress(OSError):  # the task has passed a config, so the folder needs none
        config, _ = PretrainedConfig.get_config_dict(source, **options)
        dtype: torch.dtype = getattr(torch, config.get("dtype") or config.get("torch_dtype") or "float32")
        return dtype
    return torch.float32


def stand_in_state(model: nn.Module) -> dict[str, Tensor]:
    """Return a checkpoint for a model on the meta device. Like a real one, it has one entry for tied weights."""
    tied = getattr(model, "all_tied_weights_keys", ())
    state = dict(model.named_parameters()) | dict(model.named_buffers())
    stored = set(model.state_dict())
    return {name: stand_in(each) for name, each in state.items() if name in stored and name not in tied}


def stand_in(like: Tensor) -> Tensor:
    """Return finite values with the shape of ``like``. A large tensor takes no memory until it is written."""
    is_packed = hasattr(like, "quant_state") or hasattr(like, "SCB")  # bitsandbytes has yet to quantize it
    dtype = torch.get_default_dtype() if is_packed else like.dtype
    nbytes = like.numel() * dtype.itemsize
    if nbytes >= LARGE_BYTES and _get_current_dispatch_mode() is None:  # the initialization is not deferred
        return torch.frombuffer(mmap.mmap(-1, nbytes, mmap.MAP_PRIVATE), dtype=dtype).view(like.shape)
    tensor = torch.zeros(like.shape, dtype=dtype, device="cpu")
    is_weight = isinstance(like, nn.Parameter) and dtype.is_floating_point and dtype.itemsize > 1
    return tensor.normal_(std=0.02) if is_weight else tensor
