"""Export of a checkpoint as a folder that ``from_pretrained`` of transformers, diffusers or peft loads."""

from __future__ import annotations

import importlib
import json
import re
import tempfile
import zipfile
import zlib
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor

from weft.engine.model.huggingface_meta import META_KEY, Pretrained, plain_key
from weft.engine.model.lazy_safetensors import FileTensor, LazyFile
from weft.errors import CheckpointError, ConfigError, Incompatible, TaskError
from weft.finished_run.adalora_ranks import without_pruned_ranks
from weft.finished_run.casting import cast_state
from weft.finished_run.huggingface_dtypes import config_with_dtype, float32_rule
from weft.finished_run.huggingface_weights import WITHOUT_EXPORT, SavedWeights
from weft.finished_run.tensor_files import write_safetensors
from weft.resilience.checkpoint import Checkpoint, StoredTensor
from weft.resilience.checkpoint.stored_tensor import bytes_of
from weft.utils.dtype_names import dtype_name
from weft.utils.known_secrets import hide_known

SHARD_BYTES = 5 * 10**9
MAX_PROCESSOR_BYTES = 1 << 30
BASE_FOLDER = "base"
OTHER_TENSORS = "other_tensors.safetensors"
#: The name of each library's weight files, without the shard's number and the suffix.
WEIGHTS_NAMES = {"transformers": "model", "diffusers": "diffusion_pytorch_model"}
#: Files of an earlier export that ``from_pretrained`` could mix up with a newly written model.
MODEL_FILES = re.compile(
    r"((diffusion_pytorch_)?model(-\d+-of-\d+)?|adapter_model|other_tensors)\.safetensors(\.index\.json)?"
    r"|(adapter|generation)_config\.json"
)
PEFT_WRAPPERS = re.compile(r"\.(base_layer|original_module|token_adapter)(?=\.)")

State = Mapping[str, StoredTensor]


def described_models(found: Checkpoint) -> list[Pretrained]:
    """Return the Hugging Face models of a checkpoint. Raises Incompatible unless they can be exported."""
    try:
        models = msgspec.convert(found.meta.get(META_KEY, []), list[Pretrained])
    except msgspec.ValidationError as error:
        raise CheckpointError(f"The model description in {found.path} is invalid: {error}. {WITHOUT_EXPORT}") from error
    if not models:
        raise Incompatible(
            f"The checkpoint {found.path} does not describe a transformers, diffusers or peft model. Either the run "
            f"has none, or the checkpoint comes from an earlier version of Weft. {WITHOUT_EXPORT}"
        )
    for model in models:
        if model.error:
            raise Incompatible(f"Cannot export the model as a Hugging Face folder ({model.error}). {WITHOUT_EXPORT}")
    return models


class FolderWriter:
    """A writer of one exported folder. Files are staged first, so that a failure leaves an earlier export intact."""

    def __init__(self, output: Path, metadata: Mapping[str, str], dtype: torch.dtype | None = None) -> None:
        self.output = output
        self.metadata = metadata
        self.dtype = dtype
        self.num_tensors = 0
        self.bytes = 0
        self.warnings: list[str] = []

    def write(self, models: list[Pretrained], state: State, processor: Path) -> None:
        """Write the folder. ``processor`` is the run's archive of a tokenizer or a processor, which may not exist."""
        state = {plain_key(key): tensor for key, tensor in state.items()}
        if models[0].is_standalone:
            state = {key: tensor for key, tensor in state.items() if key.startswith(models[0].prefix)}
        self.output.parent.mkdir(parents=True, exist_ok=True)
        nearest = self.output if self.output.exists() else self.output.parent  # a failure must not create the folder
        with tempfile.TemporaryDirectory(dir=nearest, prefix=".export-") as temporary:
            staging = Path(temporary)
            if processor.exists():
                extract(processor, staging)
            # Programs rely on the layout of transformers and peft models, so diffusers models only add subfolders.
            main = [model for model in models if model.library == "transformers" or model.base_prefix] or models
            for model in models:
                name = "" if main == [model] else model.prefix.rstrip(".")
                model_state = below(model.prefix, state)
                if model.adapters:
                    self._write_adapters(staging / name, model, model_state, base_path=self.output / name / BASE_FOLDER)
                else:
                    self._write_model(staging / name, model, model_state)

            if others := outside(main, state):
                self._write_tensors(staging / OTHER_TENSORS, cast_state(others, self.dtype))
            if others := outside(models, state):
                self.warnings.append(
                    f"from_pretrained does not load tensors outside the Hugging Face model, such as "
                    f"{next(iter(others))!r}. They are in {self.output / OTHER_TENSORS}."
                )
            self._publish(staging, self.output)

    def _write_model(self, folder: Path, model: Pretrained, state: State) -> None:
        weights = SavedWeights(model, cast_state(state, self.dtype, float32_rule(model, self.dtype)))
        if not model.is_builtin:
            self.warnings.append(
                f"The folder does not include the code of {model.architecture or 'the base model'}, which is not part "
                f"of {model.library}. Load the weights with that class."
            )
            if self.dtype not in (None, torch.float32):
                self.warnings.append(
                    f"--dtype also converted any tensors that {model.architecture or 'the base model'} keeps in "
                    "float32, because the export does not import that class. If it has such tensors, omit --dtype."
                )
        if weights.unexpected:
            self.warnings.append(
                f"from_pretrained ignores tensors that were added to {model.architecture}, such as "
                f"{weights.unexpected[0]!r}. Load them from the safetensors files yourself."
            )

        stem = WEIGHTS_NAMES[model.library]
        shards = split_into_shards(weights.tensors, stem)
        for file, tensors in shards.items():
            self._write_tensors(folder / file, tensors, weights)
        if len(shards) > 1:
            index = {
                "metadata": {"total_size": sum(tensor.nbytes for tensor in weights.tensors.values())},
                "weight_map": {name: file for file, tensors in shards.items() for name in tensors},
            }
            write_json(folder / f"{stem}.safetensors.index.json", index)
        if model.config:
            config = json.loads(config_with_dtype(model.config, self.dtype) if self.dtype else model.config)
            if model.library == "transformers":
                config |= {"architectures": [model.architecture], "dtype": dtype_name(self.dtype or main_dtype(state))}
            write_json(folder / "config.json", config)
        if model.generation_config:
            write_json(folder / "generation_config.json", json.loads(model.generation_config))

    def _write_adapters(self, folder: Path, model: Pretrained, state: State, base_path: Path) -> None:
        why_base_needed = model.why_base_needed or why_base_differs(model, state)
        output = base_path.parent.resolve()
        if (output / "config.json").exists() and (why_base_needed or output != source_folder(model)):
            raise ConfigError(
                f"{str(output)!r} holds another model, which from_pretrained would use as the adapter's base. "
                "Choose another output folder."
            )
        needs_float32 = float32_rule(model, self.dtype)
        for name, adapter in model.adapters.items():
            target = folder if name == "default" or len(model.adapters) == 1 else folder / name
            # Non-persistent buffers are not in the checkpoint.
            tensors = {saved: state[key] for saved, key in adapter.keys.items() if key in state}
            config = json.loads(adapter.config)
            if config.get("peft_type") == "ADALORA" and config.get("rank_pattern"):
                config["rank_pattern"], tensors = without_pruned_ranks(name, config["rank_pattern"], tensors)
            tensors = cast_state(tensors, self.dtype, lambda saved: needs_float32(base_key(saved)))
            self._write_tensors(target / "adapter_model.safetensors", tensors)
            if why_base_needed:
                config |= {"base_model_name_or_path": str(base_path.absolute()), "revision": None}
                if "init_lora_weights" in config:
                    config["init_lora_weights"] = True  # methods such as PiSSA would modify the base a second time
                config.pop("layer_replication", None)  # the base already has the replicated layers
            write_json(target / "adapter_config.json", config)
        if model.generation_config and (folder / "tokenizer_config.json").exists():  # a trainer adapts it to that
            write_json(folder / "generation_config.json", json.loads(model.generation_config))
        if why_base_needed:
            self._write_model(folder / BASE_FOLDER, model, base_state(model, state))
            self.warnings.append(f"The adapter needs the base model in {base_path}, because {why_base_needed}.")

    def _write_tensors(self, path: Path, tensors: Mapping[str, Any], weights: SavedWeights | None = None) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_safetensors(path, tensors, self.metadata, weights.read if weights else None)
        self.num_tensors += len(tensors)

    def _publish(self, staged: Path, target: Path) -> None:
        """Move the staged files into ``target``. Unrelated files, such as a tokenizer's, are kept."""
        target.mkdir(exist_ok=True)
        if (staged / "config.json").exists():
            for path in target.iterdir():
                if MODEL_FILES.fullmatch(path.name):
                    path.unlink()
        for path in staged.iterdir():
            if path.is_dir():
                self._publish(path, target / path.name)
            else:
                self.bytes += path.stat().st_size
                path.replace(target / path.name)


def extract(archive: Path, folder: Path) -> None:
    try:
        with zipfile.ZipFile(archive) as files:
            if sum(each.file_size for each in files.infolist()) > MAX_PROCESSOR_BYTES:
                raise zipfile.BadZipFile(f"its files exceed {MAX_PROCESSOR_BYTES >> 20} MiB")
            files.extractall(folder)
    except (zipfile.BadZipFile, zlib.error) as error:
        raise CheckpointError(
            f"The run's {archive.name} is damaged: {error}. Remove it, and add the tokenizer to the export yourself."
        ) from error


def outside(models: list[Pretrained], state: State) -> State:
    """Return the tensors that none of ``models`` has, under any name."""
    covered = {id(tensor) for model in models for tensor in below(model.prefix, state).values()}
    return {key: tensor for key, tensor in state.items() if id(tensor) not in covered}


def below(prefix: str, state: State) -> State:
    return {key.removeprefix(prefix): tensor for key, tensor in state.items() if key.startswith(prefix)}


def base_state(model: Pretrained, state: State) -> State:
    """Return the state of the base model, under the keys that it had before peft wrapped its layers."""
    return {
        PEFT_WRAPPERS.sub("", key): tensor
        for key, tensor in below(model.base_prefix, state).items()
        if not any(
            key.endswith(f".ranknum.{name}")  # AdaLoRA computes this from its config
            or (name in key.split(".") and model.base_prefix + key in adapter.keys.values())
            for name, adapter in model.adapters.items()
        )
    }


def base_key(saved: str) -> str:
    """Return the key that a tensor of an adapter's file has in the base model."""
    return PEFT_WRAPPERS.sub("", saved).removeprefix("base_model.model.")


def source_folder(model: Pretrained) -> Path | None:
    """Return the folder of the base model that the adapters name, if it is on this host."""
    config = json.loads(next(iter(model.adapters.values())).config)
    try:
        file = importlib.import_module("transformers.utils").cached_file(
            config["base_model_name_or_path"], "config.json", revision=config.get("revision"), local_files_only=True
        )
    except (ImportError, OSError, ValueError):
        return None
    return Path(file).parent.resolve() if file else None


def why_base_differs(model: Pretrained, state: State) -> str:
    """Name a tensor of the base model that is neither in its original files nor in an adapter, or return "".

    Tensors are matched by their content, because ``from_pretrained`` renames many of them.
    """
    source = source_folder(model)
    files = list(source.glob("model*.safetensors")) if source else []
    if not files or not model.is_builtin or "quantization_config" in json.loads(model.config):
        return ""
    try:
        weights = SavedWeights(model, base_state(model, state))
        readers = [LazyFile(str(file), FileTensor.read) for file in files]
    except (Incompatible, TaskError, OSError, KeyError, ValueError):
        return ""
    dtypes = {tensor.dtype for tensor in weights.tensors.values()}
    originals = (reader.get_tensor(name) for reader in readers for name in reader.offset_keys())
    try:
        checksums = {zlib.crc32(bytes_of(tensor.to(dtype))) for tensor in originals for dtype in dtypes}
    except KeyError:  # an unsupported dtype
        return ""
    except TaskError:
        return "its original files are truncated or unreadable"

    skipped = set(weights.unexpected)
    for adapter in model.adapters.values():
        skipped.update(map(base_key, adapter.keys))
    skipped.update(name.removeprefix("base_model.") for name in list(skipped))  # prompt learning has this prefix
    for name in weights.tensors:
        if not skipped.issuperset(weights.sources[name]) and zlib.crc32(bytes_of(weights.read(name))) not in checksums:
            return f"its tensor {name!r} was modified or newly initialized"
    return ""


def split_into_shards(tensors: Mapping[str, Tensor], stem: str) -> dict[str, dict[str, Tensor]]:
    """Return the tensors of each file, by file name."""
    shards: list[dict[str, Tensor]] = [{}]
    size = 0
    for name, tensor in tensors.items():
        if size and size + tensor.nbytes > SHARD_BYTES:
            shards.append({})
            size = 0
        shards[-1][name] = tensor
        size += tensor.nbytes
    if len(shards) == 1:
        return {f"{stem}.safetensors": shards[0]}
    return {f"{stem}-{k:05}-of-{len(shards):05}.safetensors": shard for k, shard in enumerate(shards, 1)}


def main_dtype(state: State) -> str:
    """Return the name of the floating-point dtype that takes the most space."""
    sizes = Counter({"float32": 0})
    for tensor in state.values():
        if tensor.dtype.is_floating_point:
            sizes[dtype_name(tensor.dtype)] += tensor.nbytes
    return sizes.most_common(1)[0][0]


def write_json(path: Path, fields: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(hide_known(fields), indent=2) + "\n")
