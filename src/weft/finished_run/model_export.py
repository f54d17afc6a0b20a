"""Export of a run's model as a ``state_dict`` file or a Hugging Face folder, which load without Weft.

A safetensors file stores each tensor once. A tied parameter is stored under its first name, and its other names go into
the metadata, as with ``safetensors.torch.save_model``. Load it with ``safetensors.torch.load_model``, or with
``load_file`` and ``load_state_dict`` if nothing is tied. The torch format keeps all names.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from weft.errors import CheckpointError, ConfigError, UnknownName, reject_urls
from weft.finished_run.casting import cast_state, parse_dtype
from weft.finished_run.huggingface_export import FolderWriter, described_models
from weft.finished_run.tensor_files import check_dense, write_safetensors, write_torch
from weft.job.trained_model import best_of, best_step, check_model_complete, pick_checkpoint
from weft.resilience.checkpoint import writing
from weft.resilience.checkpoint.store import stored_model
from weft.storage.atomic import temporary_path
from weft.storage.run_folder import PROCESSOR, RunFolder
from weft.utils.manual_pages import with_page
from weft.version import __version__

#: The default output of each format, in the run folder.
FORMATS = {"safetensors": "model.safetensors", "torch": "model.pt", "huggingface": "huggingface"}


@dataclass(frozen=True)
class Exported:
    """The result of ``export``.

    ``skipped`` has a message for each newer checkpoint that could not be loaded. ``warnings`` describes what
    ``from_pretrained`` needs besides a Hugging Face folder, or does not load from it.
    """

    path: Path
    step: int
    num_tensors: int
    bytes: int
    skipped: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


def export(
    run_dir: str | Path,
    to: str = "safetensors",
    output: str | Path | None = None,
    *,
    step: int | None = None,
    best: bool = False,
    force: bool = False,
    dtype: str | torch.dtype | None = None,
) -> Exported:
    """Export the model of a run, one tensor at a time. This is the Python equivalent of ``weft export``.

    By default, the latest intact checkpoint is exported, or the best one for a trainer with ``load_best_model_at_end``.
    A safetensors file records the task, the step and Weft's version in its metadata.

    Args:
        run_dir: The run's folder or URL.
        to: "safetensors", "torch" for a ``state_dict`` saved with ``torch.save``, or "huggingface" for a folder that
            ``from_pretrained`` loads.
        output: The output file or folder. Defaults to model.safetensors, model.pt or huggingface in the run folder,
            or in the current folder if ``run_dir`` is a URL.
        step: Export the checkpoint of this step.
        best: Export the checkpoint kept by ``keep_best``.
        force: Overwrite ``output`` if it exists. In a folder, only the model's files are replaced.
        dtype: Convert floating-point tensors to "bfloat16", "float16" or "float32", given as a name or a
            ``torch.dtype``. Quantized weights stay as they are. In a Hugging Face folder, the tensors that the library
            keeps in float32 get that dtype. Defaults to the dtypes in the checkpoint.

    Returns:
        The path, step, number of tensors and size of the export.

    Raises:
        CheckpointError: If the checkpoint is missing or damaged, or the file cannot be written.
        ConfigError: If the arguments are invalid, a value overflows in ``dtype``, or the file exists and ``force``
            is False.
        Incompatible: If the model cannot be exported as a Hugging Face folder.

    Example:
        weft.export("runs/digits-sharded-...", output="digits.safetensors")
        safetensors.torch.load_model(model, "digits.safetensors")
    """
    if to not in FORMATS:
        raise UnknownName.of("format", to, FORMATS)
    if best and step is not None:
        raise ConfigError(f"best=True and step={step} both select the checkpoint to export. Use only one of them.")
    target = None if dtype is None else parse_dtype(dtype)
    reject_urls(output=output)
    folder = RunFolder.open(run_dir, PROCESSOR)
    path = Path(output) if output is not None else folder.outputs / FORMATS[to]
    check_output(path, is_folder=to == "huggingface", force=force)
    check_model_complete(folder)
    best = best or (step is None and folder.config().ends_with_best and best_of(folder) is not None)
    checkpoint, skipped = pick_checkpoint(folder, best_step(folder) if best else step)
    model = stored_model(checkpoint)
    if to != "torch":
        check_dense(model)
    metadata = {"format": "pt", "task": folder.config().task.name, "step": str(checkpoint.step), "weft": __version__}
    with writing(path):
        if to == "huggingface":
            writer = FolderWriter(path, metadata, target)
            writer.write(described_models(checkpoint), model, folder.path / PROCESSOR)
            return Exported(
                path,
                checkpoint.step,
                writer.num_tensors,
                writer.bytes,
                tuple(skipped),
                tuple(with_page(text, "pretrained") for text in writer.warnings),
            )
        write_file(path, to, cast_state(model, target), metadata)
    return Exported(path, checkpoint.step, len(model), path.stat().st_size, tuple(skipped))


def check_output(path: Path, is_folder: bool, force: bool) -> None:
    if not path.exists():
        return
    if path.is_dir() and not is_folder:
        raise ConfigError(f"output={str(path)!r} is a folder. Pass a file name.")
    if is_folder:
        if not path.is_dir():
            raise ConfigError(f"output={str(path)!r} is a file. Pass a folder name.")
        if RunFolder(path).events.exists():
            raise ConfigError(
                f"output={str(path)!r} is a run folder, whose config.json would be overwritten. Pass another folder."
            )
        if not any(path.iterdir()):
            return
    if not force:
        raise ConfigError(
            f"{str(path)!r} already exists. Pass --force (force=True in Python) to overwrite it, or choose another "
            "output path."
        )


def write_file(path: Path, to: str, model: Mapping[str, Any], metadata: dict[str, str]) -> None:
    """Write the model to ``path`` atomically.

    Args:
        to: The format. Any value other than "torch" selects safetensors.
        metadata: The entries for the safetensors header. The torch format omits them.
    """
    partial = temporary_path(path)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        if to == "torch":
            write_torch(partial, model)
        else:
            tied = tied_names(model)
            tensors = {name: tensor for name, tensor in model.items() if name not in tied}
            write_safetensors(partial, tensors, tied | metadata)
        partial.replace(path)
    except RuntimeError as error:  # how torch reports write errors
        remedy = "Free up memory" if "allocate" in str(error) else "Free up disk space, or choose another output"
        raise CheckpointError(f"Cannot write {path}: {error}. {remedy}.") from error
    finally:
        with contextlib.suppress(OSError):  # the folder may not have been created
            partial.unlink()


def tied_names(model: Mapping[str, Any]) -> dict[str, str]:
    """Map each later name of a tied tensor to its first name."""
    first: dict[int, str] = {}
    for name, value in model.items():
        first.setdefault(id(value), name)
    return {name: first[id(value)] for name, value in model.items() if first[id(value)] != name}
