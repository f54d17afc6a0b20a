"""Saves and loads the checkpoints of scripts, in a format that `weft export`, `diff` and `ckpt` can read."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
from torch.utils._pytree import tree_map

from weft import events
from weft.comm.link import all_gather_object
from weft.config import COMMON_PART, part_of
from weft.engine.aspects import INNER
from weft.engine.attributes.extra_state import place_extra_state
from weft.engine.checkpoint_conversion import drop_extra_state
from weft.engine.context import Resume
from weft.engine.inspection.rng_state import generator_state, set_generator_state
from weft.engine.model.huggingface_meta import export_warning, huggingface_meta
from weft.engine.model.quantized_layers import load_scales
from weft.engine.model.saved_tensors import place_like
from weft.engine.optimizers.optimizer_state import (
    load_optimizer_state_by_name,
    mean_state,
    optimizer_state_by_name,
)
from weft.engine.optimizers.state_dtypes import adopt_dtypes
from weft.engine.pattern import dropped_state
from weft.errors import CheckpointError
from weft.patterns import registry
from weft.resilience import checkpoint
from weft.resilience.checkpoint.store import save_jointly
from weft.resilience.checkpoint.writer import PartWriter
from weft.resilience.inventory import abandon_later
from weft.runtime.resuming import saving_pattern
from weft.scripts.attached.loader import PreparedLoader
from weft.scripts.attached.lockstep import Call
from weft.scripts.attached.random_numbers import get_state, gpu_generators, set_state
from weft.scripts.attached.script_state import is_generator, plain
from weft.scripts.attached.training import Training
from weft.scripts.spec import say
from weft.utils.name_lists import abbreviate_names

LOAD_LAST = "Call run.load() just before the loop, after everything is created and prepared."


class GeneratorState:
    """An adapter that gives a torch, numpy or Python random generator a ``state_dict``."""

    def __init__(self, generator: Any) -> None:
        self.generator = generator

    def state_dict(self) -> dict[str, str]:
        return {"state": generator_state(self.generator)}

    def load_state_dict(self, state: Mapping[str, str]) -> None:
        set_generator_state(self.generator, state["state"])


def stateful(training: Training, prepared: Sequence[Any]) -> dict[str, Any]:
    """Return the objects to checkpoint besides the model and optimizers, by name."""
    named: dict[str, Any] = {}
    for each in prepared:
        kind = type(each).__name__.replace("PreparedLoader", "loader")
        named[f"{kind} {sum(name.startswith(f'{kind} ') for name in named)}"] = (
            GeneratorState(each) if is_generator(each) else each
        )
    for name, instances in training.optimizers.schedulers_and_scalers().items():
        others = [each for each in instances if not any(each is known for known in prepared)]
        if len(others) > 1:
            raise CheckpointError(
                f"The script has {len(others)} instances of {name}, which a checkpoint cannot tell apart. Pass them "
                "to run.prepare."
            )
        if others:
            named[name] = others[0]
    return named


@cache
def writer_for(frozen: tuple[str, ...]) -> PartWriter:
    """Return the same writer for each save, because it learns which of the ``frozen`` parameters change."""
    return PartWriter(frozen)


def save(training: Training, prepared: Sequence[Any], values: Mapping[str, Any]) -> None:
    """Save a checkpoint. All workers must call this together and share a file system."""
    link = training.link
    config = training.config
    recorder = training.recorder
    begun = time.perf_counter()
    recorder.check_may_train()
    others = stateful(training, prepared)
    objects = training.objects.state(values, others)
    of_all, of_worker = training.state.exchange_state()
    try:
        part = {key: value for key, value in of_worker.items() if key != "optimizer"} | objects
        part["values"] = tree_map(plain, dict(values))
        # several optimizers may step at different rates
        may_accumulate = training.gradients.unapplied or len(training.optimizers) > 1
        part["others"] = {name: each.state_dict() for name, each in others.items()}
        part["gradients"] = training.state.gradients() if may_accumulate else {}
        if link.rank == 0:
            part["unsaved"] = [name for each in prepared if type(each) is PreparedLoader for name in each.unsaved()]
            warn_of_unsaved(training, part["unsaved"])
        part["random"] = {"state": get_state(gpu_generators(training.device)), "apart": training.rng.is_own}
        if link.rank == 0:
            part |= {"model": dict(training.model.state_dict()), "exchange": of_all, "adds_sums": True}
        if link.rank == 0 or training.state.optimizers_differ:
            part["optimizers"] = [optimizer_state_by_name(each, training.params) for each in training.optimizers]
        model_meta = describe_model(training)
        training.lockstep.agree(Call.SAVE)  # for a sharded model, the other workers help to gather it here
        step = training.lockstep.steps
        meta = {
            **model_meta,
            "step": step,
            "pattern": config.pattern,
            "pattern_options": config.pattern_options,
            "events": events.VERSION,
        }
        known = {"step": step, "world": link.world, "meta": meta, "keep": config.keep}
        writer = writer_for(tuple(name for name, p in training.model.named_parameters() if not p.requires_grad))
        saved = save_jointly(recorder.folder.checkpoints, {part_of(link.rank): part}, link, known, writer)
    finally:
        training.state.after_checkpoint()
    if saved is not None:
        recorder.flush()
        recorder.emit("saved", path=str(saved.path), seconds=time.perf_counter() - begun, bytes=saved.bytes)
        for kept in filter(None, saved.deletions):
            recorder.warn(kept, about="deletions")
    link.barrier()


def describe_model(training: Training) -> dict[str, Any]:
    """Return the metadata for a Hugging Face export on rank 0, and warn if the model cannot be exported that way."""
    meta = huggingface_meta(training.model) if training.link.rank == 0 else {}
    if warning := export_warning(meta):
        training.recorder.warn(warning)
    return meta


def covered_objects(training: Training, prepared: Sequence[Any]) -> list[Any]:
    """Return the objects that a checkpoint includes wherever the script keeps them.

    Schedulers and prepared objects are not among them, so that a script may create those after ``run.load()``.
    """
    covered = [*training.optimizers, *training.optimizers.stepping, *gpu_generators(training.device)]
    covered += [each for loader in prepared if type(loader) is PreparedLoader for each in loader.saved_objects()]
    return [*covered, torch.default_generator]


def warn_of_unsaved(training: Training, names: Sequence[str]) -> None:
    if names:
        training.recorder.warn(
            f"The checkpoint does not include {abbreviate_names(names)}, which changed during training, so a resumed "
            "run will not restore it. Save it explicitly, as in run.save(ema=ema.state_dict()), and restore it from "
            "the result of run.load(). Random generators and non-module objects with a state_dict can be passed to "
            "run.prepare instead.",
            about="unsaved",
        )


def newest(training: Training, root: Path) -> Path | None:
    """Return the path of the latest intact checkpoint, as found by worker 0, or None if there are no checkpoints.

    Raises CheckpointError if checkpoints exist but all of them are damaged.
    """
    latest = None
    skipped: Sequence[str] = []
    if training.link.rank == 0:
        latest, skipped = checkpoint.newest_good(root, (), checkpoint.LARGE_STATE)
    if latest is not None and isinstance(latest.path, Path) and root == training.recorder.folder.checkpoints:
        abandon_later(root, latest.path)
    path, skipped = all_gather_object(training.link, [latest and str(latest.path), skipped])[0]
    if skipped and path is None:
        raise CheckpointError(f"{root} has no intact checkpoint: {'; '.join(skipped)}")
    for why in skipped:
        training.recorder.warn(f"Skipped a checkpoint that cannot be loaded: {why}")
    return Path(path) if path else None


def load(training: Training, prepared: Sequence[Any], path: Path) -> dict[str, Any]:
    """Load a checkpoint, and return the extra values that the script passed to ``run.save``.

    The checkpoint may have been saved with a different pattern or number of workers.
    """
    link = training.link
    config = training.config
    recorder = training.recorder
    manifest = checkpoint.read_manifest(path)
    before = saving_pattern(path, manifest.meta)
    now = registry.pattern_of(config)
    lost = {kept.kind: kept.otherwise for kept in dropped_state(before, manifest.world, now, link.world)}
    alike = manifest.world == link.world
    parts = checkpoint.load(path, only=(COMMON_PART, part_of(link.rank)) if alike and not lost else None).parts
    first = parts[COMMON_PART]
    own_part = parts[part_of(link.rank if alike else 0)]

    # Restore the script's objects.
    others = stateful(training, prepared)
    check_fits(path, first, training, others)
    loaders = [name for name, each in others.items() if type(each) is PreparedLoader]
    is_within_pass = any(first["others"][name]["progress"] is not None for name in loaders)
    training.objects.load(parts, manifest.step, is_within_pass, partial(stateful, training, prepared))
    weights = load_scales(training.model, first["model"])
    training.model.load_state_dict(place_extra_state(training.model, weights, training.device))
    for k, optimizer in enumerate(training.optimizers):
        if INNER in lost:
            state = mean_state([part["optimizers"][k] for part in parts.values()])
        else:
            state = own_part.get("optimizers", first["optimizers"])[k]
        adopt_dtypes(state, first["model"], optimizer, training.params)
        load_optimizer_state_by_name(optimizer, training.params, state)
    for name, each in others.items():
        state = (first if lost else own_part)["others"].get(name)
        if state is None:  # the script was edited
            continue
        is_on_cpu = type(each) is PreparedLoader  # its tensors are generator states
        each.load_state_dict(state if is_on_cpu else place_like(state, each.state_dict(), training.device))
    _load_gradients(training, [own_part] if alike and not lost else parts.values())

    # Restore the state of the pattern and of the random generators.
    training.lockstep.steps = recorder.step = manifest.step
    kept = _exchange_parts(parts, lost.keys() - {INNER})
    training.state.load_exchange(Resume(manifest.step, manifest.world, kept, manifest.meta))
    training.state.after_checkpoint()
    training.weighting.terms.has_averaged_sums = manifest.world > 1 and "adds_sums" not in first
    set_state(own_part["random"]["state"], gpu_generators(training.device))
    training.rng.resume(own_part["random"]["apart"] if alike else link.rank == 0)

    recorder.begin()
    recorder.emit("resumed", path=str(path), step=manifest.step, pattern=before.name, world=manifest.world)
    if link.rank == 0:
        say("; ".join([f"Resuming from step {manifest.step}", *filter(None, lost.values())]) + ".")
    warn_of_unsaved(training, first.get("unsaved", ()))
    return dict(own_part["values"])


def _load_gradients(training: Training, parts: Iterable[Mapping[str, Any]]) -> None:
    """Restore the gradients that were accumulated but not yet applied, as their mean over ``parts``."""
    accumulated = [part.get("gradients", {}) for part in parts]
    names = [name for name in training.params if any(name in each for each in accumulated)]
    training.state.load_gradients({n: sum(each.get(n, 0) for each in accumulated) / len(accumulated) for n in names})
    training.gradients.set_unapplied(bool(names) and len(training.optimizers) == 1)


def _exchange_parts(parts: Mapping[str, Any], dropped: set[str]) -> dict[str, Any]:
    """Return copies of ``parts`` for the pattern's exchange, without the kinds of state in ``dropped``."""
    padded = {**parts, COMMON_PART: parts[COMMON_PART] | {"optimizer": {}}}  # as in the checkpoint of a task
    kept = {name: dict(part) for name, part in drop_extra_state(padded, dropped).items()}
    del kept[COMMON_PART]["optimizer"]
    return kept


def check_fits(path: Path, first: Mapping[str, Any], training: Training, others: Mapping[str, Any]) -> None:
    """Raise CheckpointError if the checkpoint does not match the objects that the script has prepared.

    Args:
        first: The checkpoint's common part.
        others: The script's stateful objects other than the model and the optimizers, by name.
    """
    if "optimizers" not in first:
        raise CheckpointError(
            f"{path} is the checkpoint of a task, not a script. Resume it with `weft resume`, or export its model "
            "with `weft export`."
        )
    shapes = {name: each for name, each in first["model"].items() if name in training.params}
    if differs := checkpoint.describe_differences(shapes, training.params, "the checkpoint", "the script's model"):
        raise CheckpointError(
            f"{path} is for a different model: {differs}. Run the script with the original model, or choose another "
            "--run-dir."
        )
    if (saved := len(first["optimizers"])) != len(training.optimizers):
        plural = "" if saved == 1 else "s"
        raise CheckpointError(
            f"{path} was saved with {saved} optimizer{plural}, but the script has "
            f"{len(training.optimizers)}. {LOAD_LAST}"
        )
    saved, prepared = (sum(name.startswith("loader ") for name in names) for names in (first["others"], others))
    if saved != prepared:
        plural = "" if saved == 1 else "s"
        raise CheckpointError(
            f"{path} was saved with {saved} loader{plural}, but the script has {prepared}. {LOAD_LAST}"
        )
