"""A description of the Hugging Face models inside a model, stored in each checkpoint's metadata.

It lets ``weft export`` write a ``from_pretrained`` folder without importing the task. Describing a model reads no
parameter values, so it also works on one worker's part of a split model.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal

import msgspec
import torch
from torch import Tensor, nn

from weft.engine.model.helper_models import ModelWithHelpers
from weft.internals.integrations import DIFFUSERS_EXPORT, HUGGING_FACE_EXPORT
from weft.user_code.patching import overriding
from weft.utils.manual_pages import with_page

META_KEY = "huggingface"
INCIDENTAL_SETTINGS = re.compile(r"^_|^output_|drop|dtype|_token_id$|use_cache|architectures|problem_type|quantization")
#: A module or adapter name. These become folder names, so they must not lead out of the exported folder.
Name = Annotated[str, msgspec.Meta(pattern=r"^(?!\.)[^/\x00]*$")]


class Adapter(msgspec.Struct):
    """A peft adapter."""

    config: str  # the text of adapter_config.json
    keys: dict[str, str]  # the state_dict key of each saved tensor


class Pretrained(msgspec.Struct):
    """A transformers or diffusers model, its peft adapters, or both. Keys are relative to ``prefix``."""

    prefix: Name  # the module's prefix in the checkpoint's state_dict
    library: Literal["transformers", "diffusers"] = "transformers"
    architecture: str = ""
    is_builtin: bool = False  # whether the library defines the class
    config: str = ""  # the text of config.json
    generation_config: str = ""
    adapters: dict[Name, Adapter] = {}
    base_prefix: str = ""  # the prefix of the model that the adapters modify
    why_base_needed: str = ""  # why the adapters cannot be applied to the original base model
    is_standalone: bool = False  # whether the checkpoint's other tensors only serve its training
    error: str = ""  # why the model cannot be exported


def huggingface_meta(model: nn.Module) -> dict[str, Any]:
    """Return the checkpoint metadata that describes ``model``. It is empty unless that has a Hugging Face model."""
    described = []
    has_helpers = isinstance(model, ModelWithHelpers)
    for prefix, module in find_models(model):
        if has_helpers and not prefix.startswith("model."):
            continue
        try:
            described.append(describe(prefix, module))
            described[-1].is_standalone = has_helpers and prefix == "model."
        except Exception as error:  # a model that cannot be exported must still train
            described.append(Pretrained(prefix, error=f"{type(error).__name__}: {error}"))
    return {META_KEY: msgspec.to_builtins(described)} if described else {}


def export_warning(meta: Mapping[str, Any]) -> str:
    """Return a warning if ``meta``, which includes the result of ``huggingface_meta``, has a failed description."""
    for model in meta.get(META_KEY, []):
        if model["error"]:
            subject = f"model.{model['prefix']}".rstrip(".") if model["prefix"] else "the model"
            text = (
                f"weft export --to huggingface will not work, because Weft cannot describe {subject} "
                f"({model['error']}). Training, resuming and exporting with --to safetensors or --to torch still work."
            )
            return with_page(text, "pretrained")
    return ""


def is_transformers_model(module: nn.Module) -> bool:
    return isinstance(module, getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", ()))


def is_diffusers_model(module: nn.Module) -> bool:
    """Return True for a diffusers model with a config. Containers such as ``MultiControlNetModel`` have none."""
    is_model = isinstance(module, getattr(sys.modules.get("diffusers.models.modeling_utils"), "ModelMixin", ()))
    return is_model and isinstance(module, sys.modules["diffusers"].ConfigMixin)


def is_peft_model(module: nn.Module) -> bool:
    return isinstance(module, getattr(sys.modules.get("peft"), "PeftModel", ()))


def find_models(model: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield the outermost transformers, diffusers and peft models, with their state_dict prefixes."""
    prefixes: tuple[str, ...] = ()
    for name, module in model.named_modules():
        is_pretrained = is_transformers_model(module) or is_diffusers_model(module) or is_peft_model(module)
        if is_pretrained and not name.startswith(prefixes):
            prefix = f"{name}." if name else ""
            prefixes += (prefix,)
            yield plain_key(prefix), module


def plain_key(name: str) -> str:
    """Remove the components that ``torch.compile`` and ``checkpoint_wrapper`` add to a name."""
    return name.replace("_orig_mod.", "").replace("_checkpoint_wrapped_module.", "")


def original_class(module: nn.Module) -> type:
    """Return the class that the module had before FSDP replaced it with a subclass."""

    def is_from_fsdp(cls: type) -> bool:
        return any(base.__module__.startswith("torch.distributed") for base in cls.__mro__)

    return next(cls for cls in type(module).__mro__ if not is_from_fsdp(cls))


def describe(prefix: str, model: Any) -> Pretrained:
    described = Pretrained(prefix)
    base = model
    if is_peft_model(model):
        base = model.get_base_model()
        described.base_prefix = next(f"{name}." for name, module in model.named_modules() if module is base)
    if is_transformers_model(base):
        HUGGING_FACE_EXPORT.require()
        cls = original_class(base)
        described.architecture = cls.__name__
        described.is_builtin = cls.__module__.startswith("transformers.")
        described.config = base.config.to_json_string()
        if base.can_generate():
            described.generation_config = base.generation_config.to_json_string()
    elif is_diffusers_model(base):
        DIFFUSERS_EXPORT.require()
        cls = original_class(base)
        described.library = "diffusers"
        described.architecture = cls.__name__
        described.is_builtin = getattr(sys.modules["diffusers"], cls.__name__, None) is cls
        described.config = diffusers_config(base)
    if is_peft_model(model) or getattr(model, "_hf_peft_config_loaded", False):
        for name, config in model.peft_config.items():
            described.adapters[name] = Adapter(adapter_config(config, base), adapter_keys(model, name))
        described.why_base_needed = why_base_needed(base, described)
    return described


def diffusers_config(model: Any) -> str:
    """Return the text of config.json.

    ``to_json_string`` adds the name of the object's class to its config, and FSDP replaces that class. It is therefore
    called on an empty instance of the original class.
    """
    empty: Any = object.__new__(original_class(model))
    empty.register_to_config(**model.config)
    return str(empty.to_json_string())


def adapter_config(config: Any, base: nn.Module) -> str:
    """Return the adapter's configuration as ``PeftModel.save_pretrained`` writes it."""
    fields = config.to_dict() | {"inference_mode": True}
    if config.task_type is None:
        cls = original_class(base)
        fields["auto_mapping"] = {"base_model_class": cls.__name__, "parent_library": cls.__module__}
    return json.dumps(fields, default=sorted)  # some fields are sets


def adapter_keys(model: Any, adapter: str) -> dict[str, str]:
    """Find out which tensors peft saves under which names, by passing it placeholders."""
    tensors = [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]
    placeholders = {plain_key(name): torch.empty(tensor.shape, device="meta") for name, tensor in tensors}
    config = model.peft_config[adapter]
    unsupported = ValueError(f"peft computes the saved tensors of this {config.peft_type.value} adapter from the model")
    if config.is_prompt_learning:  # peft would run the prompt encoder
        key = f"prompt_encoder.{adapter}.embedding.weight"
        if len(list(model.prompt_encoder[adapter].parameters())) > 1:
            raise unsupported
        marker = f".modules_to_save.{adapter}."
        return {"prompt_embeddings": key} | {name.replace(marker, "."): name for name in placeholders if marker in name}

    key_of = {id(tensor): key for key, tensor in placeholders.items()}
    # The export removes AdaLoRA's pruned ranks itself. peft would also rewrite the pattern, which training uses.
    all_ranks = {"rank_pattern": None} if config.peft_type == "ADALORA" else {}
    try:
        with overriding(vars(config), all_ranks):
            saved: dict[str, Tensor] = sys.modules["peft"].get_peft_model_state_dict(
                model,
                state_dict=dict(placeholders),
                adapter_name=adapter,
                save_embedding_layers=False,  # the default contacts the Hub
            )
    except RuntimeError as error:
        if "meta" in str(error).lower():  # torch's advice about meta tensors would mislead the user
            raise unsupported from error
        raise
    if any(id(tensor) not in key_of for tensor in saved.values()):
        raise unsupported
    prefix = "" if is_peft_model(model) else "base_model.model."
    return {prefix + name: key_of[id(tensor)] for name, tensor in saved.items()}


def settings_of(config: Any) -> dict[str, Any]:
    """Return the fields of a transformers config that can affect the model's output in evaluation mode."""

    def relevant(fields: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if not INCIDENTAL_SETTINGS.search(name)}

    return dict(json.loads(config.to_json_string(use_diff=False), object_hook=relevant))


def why_base_needed(base: Any, described: Pretrained) -> str:
    """Return why ``base`` differs from the model that its adapters name, or "" if no difference is known."""
    if described.library == "diffusers":
        return "diffusers does not record which files a model was loaded from"
    try:
        original = None
        if described.config and base.name_or_path:
            original = type(base.config).from_pretrained(base.name_or_path, local_files_only=True)
    except OSError:
        original = base.config  # a revision other than the default may be the only one in the cache
    if original is None:
        return "it was not loaded with from_pretrained"
    before = settings_of(original)
    for name, value in settings_of(base.config).items():
        if before.get(name, value) != value:
            return f"its setting {name!r} was changed"

    changing = [name for name, p in base.named_parameters() if p.requires_grad]
    changing += [name for name, _ in base.named_buffers() if name.endswith("running_mean")]
    saved = {key for adapter in described.adapters.values() for key in adapter.keys.values()}
    for name in map(plain_key, changing):
        if described.base_prefix + name not in saved:
            return f"training can change its tensor {name!r}"
    return ""
