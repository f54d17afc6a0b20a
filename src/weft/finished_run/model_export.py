"""Export of a run's model as a plain ``state_dict`` file that loads without Weft.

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
from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from weft.errors import CheckpointError, ConfigError, UnknownName
from weft.job.trained_model import best_step, check_model_complete, model_of, pick_checkpoint
from weft.resilience.checkpoint import writing
from weft.storage.atomic import temporary_path
from weft.storage.run_folder import RunFolder
from weft.version import __version__

#: The file extension of each format.
FORMATS = {"safetensors": ".safetensors", "torch": ".pt"}


@dataclass(frozen=True)
class Exported:
    """The result of ``export``. ``skipped`` has a message for each newer checkpoint that could not be loaded."""

    path: Path
    step: int
    num_tensors: int
    bytes: int
    skipped: tuple[str, ...] = ()


def export(
    run_dir: str | Path,
    to: str = "safetensors",
    output: str | Path | None = None,
    *,
    step: int | None = None,
    best: bool = False,
    force: bool = False,
) -> Exported:
    """Export the model of a run to a single file. This is the Python equivalent of ``weft export``.

    By default, the latest intact checkpoint is exported. A safetensors file records the task, the step and Weft's
    version in its metadata.

    Args:
        run_dir: The run folder.
        to: "safetensors", or "torch" for a ``state_dict`` saved with ``torch.save``.
        output: The output file. Defaults to model.safetensors or model.pt in the run folder.
        step: Export the checkpoint of this step.
        best: Export the checkpoint kept by ``keep_best``.
        force: Overwrite ``output`` if it exists.

    Returns:
        The path, step, number of tensors and size of the exported file.

    Raises:
        CheckpointError: If the checkpoint is missing or damaged, or the file cannot be written.
        ConfigError: If the arguments are invalid, or the file exists and ``force`` is False.

    Example:
        weft.export("runs/digits-sharded-...", output="digits.safetensors")
        safetensors.torch.load_model(model, "digits.safetensors")
    """
    if to not in FORMATS:
        raise UnknownName.of("format", to, FORMATS)
    if best and step is not None:
        raise ConfigError(f"best=True and step={step} both select the checkpoint to export. Use only one of them.")
    folder = RunFolder.open(run_dir)
    path = Path(output) if output is not None else folder.path / f"model{FORMATS[to]}"
    if path.is_dir():
        raise ConfigError(f"output={str(path)!r} is a folder. Pass a file name.")
    if path.exists() and not force:
        raise ConfigError(
            f"{str(path)!r} already exists. Pass --force (force=True in Python) to overwrite it, or choose another "
            "output path."
        )
    check_model_complete(folder)
    found, skipped = pick_checkpoint(folder, best_step(folder) if best else step)
    model = model_of(found)
    metadata = {"format": "pt", "task": folder.config().task.name, "step": str(found.step), "weft": __version__}
    partial = temporary_path(path)
    try:
        with writing(path):
            path.parent.mkdir(parents=True, exist_ok=True)
            if to == "torch":
                torch.save(model, partial)
            else:
                tensors, further = deduplicate_tied(model)
                save_file(tensors, partial, further | metadata)
            partial.replace(path)
    except (SafetensorError, RuntimeError) as error:  # how safetensors and torch report write errors
        raise CheckpointError(f"Cannot write {path}: {error}. Free up disk space, or choose another output.") from error
    finally:
        with contextlib.suppress(OSError):  # the folder may not have been created
            partial.unlink()
    return Exported(path, found.step, len(model), path.stat().st_size, tuple(skipped))


def deduplicate_tied(model: Mapping[str, Any]) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Remove the duplicates of tied tensors, which safetensors cannot store.

    Returns the state dict with each tensor under its first name only, and a mapping from each removed name to the name
    that was kept.
    """
    kept: dict[int, str] = {}
    tensors: dict[str, Tensor] = {}
    further: dict[str, str] = {}
    for name, value in model.items():
        if not isinstance(value, Tensor) or value.layout is not torch.strided:
            raise ConfigError(f"safetensors supports only dense tensors, and {name} is not one. Use --to torch.")
        if (first := kept.setdefault(id(value), name)) == name:
            tensors[name] = value.contiguous()
        else:
            further[name] = first
    return tensors, further
