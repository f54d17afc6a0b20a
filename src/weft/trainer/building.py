"""Runs the user's function that creates a trainer, as if it were a single process on the CPU.

The trainer then starts no process group and moves nothing, so Weft can defer, split and place its models.
"""

from __future__ import annotations

import gc
import importlib
import itertools
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn

from weft.engine.model.deferred_init import DeferredInit, all_tensors, build_model
from weft.engine.model.helper_models import ModelWithHelpers
from weft.errors import Incompatible, TaskError, WeftError
from weft.internals.trainer import ACCELERATOR_DEVICE, REGROUPING, TRAINER_TASK, patch_trl, set_device
from weft.trainer.support import check_arguments, check_trainer
from weft.user_code.import_watch import when_imported
from weft.user_code.patching import Patches, assigning

CPU = torch.device("cpu")
DEFAULT_SEED = 42  # that of ``TrainingArguments``
#: The prefixes of the environment variables from which accelerate would set up distributed training.
LAUNCHER_VARIABLES = (
    "LOCAL_RANK",
    "WORLD_SIZE",
    "PMI_SIZE",
    "OMPI_COMM_WORLD_SIZE",
    "MV2_COMM_WORLD_SIZE",
    "ACCELERATE_",
)

_building = threading.RLock()  # in-process workers are threads, and share the patches and accelerate's state


class TrainerBuilder:
    """Calls the user's function with the same random state each time.

    Args:
        seed: Replaces the trainer's own seed, unless it is None.
    """

    def __init__(self, seed: int | None) -> None:
        TRAINER_TASK.require()
        ACCELERATOR_DEVICE.require()
        self.seed = None if seed is None else seed % 2**32
        self._prepared: list[Any] = []  # the datasets that TRL has tokenized, in the order of its calls

    def has_seed(self, seed: int | None) -> bool:
        """Return True if the trainers were built with ``seed``. None matches any seed."""
        return seed is None or seed % 2**32 == self.seed

    def build(self, create: Callable[[], Any], context: Callable[..., Any] = build_model) -> Any:
        """Return the trainer from ``context(create)``, after validating it."""
        transformers = importlib.import_module("transformers")
        with _building, hiding_launcher(), Patches() as patches:
            defaults = transformers.TrainingArguments(use_cpu=True)
            patches.around(transformers.TrainingArguments, "__post_init__", partial(self._complete_arguments, defaults))
            patches.around(
                transformers.Trainer, "create_accelerator_and_postprocess", partial(add_accelerator, defaults)
            )
            patches.assign(transformers.TrainingArguments, "should_save", property(lambda args: False))
            for name in ("train", "evaluation_loop"):
                patches.replace(transformers.Trainer, name, reject_running)
            patch_trl(patches, partial(self._prepare_once, itertools.count()))
            transformers.set_seed(DEFAULT_SEED if self.seed is None else self.seed)
            trainer = context(create)

        if not isinstance(trainer, transformers.Trainer):
            raise TaskError(
                f"trainer() returned {type(trainer).__name__}. Return a transformers.Trainer or a subclass."
            )
        check_arguments(trainer.args, defaults)
        check_trainer(trainer)
        if self.seed is None and trainer.args.seed == DEFAULT_SEED:
            self.seed = DEFAULT_SEED
        return trainer

    def build_without_weights(self, create: Callable[[], Any]) -> Any:
        """Like ``build``, but leave the models without values if possible. Only the other parts are then usable."""
        deferred = DeferredInit(is_exact=False, limits_reads=True)
        try:
            trainer = self.build(create, deferred.try_building)
            models = [trainer.model, *helper_models(trainer).values()]
            if len(deferred.live_storages()) > len(deferred.storages_of(models)):  # a dataset has large tensors
                weights = {id(tensor) for model in models for _, tensor in all_tensors(model)}
                tensors = (each for each in gc.get_objects() if issubclass(type(each), Tensor))
                deferred.materialize(each for each in tensors if id(each) not in weights)
            return trainer
        except WeftError:
            raise
        except Exception:  # an error in the user's code is raised again below, with a simpler traceback
            trainer = None
        gc.collect()
        deferred.materialize_leftovers()
        return self.build(create)

    def _complete_arguments(self, defaults: Any, complete: Callable[[Any], None], args: Any) -> None:
        check_arguments(args, defaults)  # some of them take effect in this call
        if self.seed is not None:
            args.seed = self.seed
        if not torch.cuda.is_available():
            args.tf32 = None  # a plan for other hardware would fail
        with assigning(args, use_cpu=True, ddp_backend=None):
            complete(args)

    def _prepare_once(self, calls: Iterator[int], prepare: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        index = next(calls)
        if index == len(self._prepared):
            self._prepared.append(prepare(*args, **kwargs))
        return self._prepared[index]


def add_accelerator(defaults: Any, add: Callable[[Any], None], trainer: Any) -> None:
    """Give a trainer an accelerator that neither moves, casts nor compiles the models that it prepares."""
    check_arguments(trainer.args, defaults)  # before push_to_hub creates a repository
    set_device(trainer.args, CPU)
    with assigning(trainer.args, mixed_precision="no", torch_compile_backend=None):
        add(trainer)


def reject_running(*args: Any, **kwargs: Any) -> None:
    raise TaskError("trainer() trains or evaluates, but Weft does both itself. Return the trainer before those calls.")


@contextmanager
def hiding_launcher() -> Iterator[None]:
    hidden = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith(LAUNCHER_VARIABLES)}
    try:
        yield
    finally:
        os.environ.update(hidden)


@contextmanager
def isolating_arguments() -> Iterator[None]:
    """Keep ``TrainingArguments`` that a file creates while it is imported from joining a launcher's process group."""

    def complete(original: Callable[[Any], None], args: Any) -> None:
        with hiding_launcher():
            original(args)

    def patch(library: ModuleType) -> None:
        if patches.is_active:
            patches.around(library, "TrainingArguments.__post_init__", complete)

    with Patches() as patches:
        if any(name.startswith(LAUNCHER_VARIABLES) for name in os.environ):
            when_imported("transformers.training_args", patch)
        yield


def helper_models(trainer: Any) -> dict[str, nn.Module]:
    """Return the modules that a trainer keeps besides the one that it trains, such as DPO's ``ref_model``."""
    seen = set(trainer.model.modules())
    helpers = {}
    for name, value in vars(trainer).items():
        if isinstance(value, nn.Module) and value not in seen and list(value.parameters()):
            helpers[name] = value
            seen.update(value.modules())
    return helpers


def prepare_model(trainer: Any) -> nn.Module:
    """Do what ``Trainer.train`` does before its loop, and return the module that holds all of the trainer's models."""
    transformers = importlib.import_module("transformers")
    model: nn.Module = trainer.model
    processors = (transformers.PreTrainedTokenizerBase, transformers.ProcessorMixin)
    if isinstance(trainer.processing_class, processors) and hasattr(model, "config"):
        importlib.import_module("transformers.trainer_utils").align_special_tokens(model, trainer.processing_class)
    if trainer.args.neftune_noise_alpha is not None:
        neftune = importlib.import_module("transformers.integrations.neftune")
        neftune.activate_neftune(model, trainer.args.neftune_noise_alpha)
    trainer.current_gradient_accumulation_steps = 1  # Weft weights the micro-batches itself
    trainer.callback_handler.callbacks.clear()
    model.train()

    helpers = helper_models(trainer)
    if not helpers:
        return model
    own = set(model.parameters())
    optimized = {p for group in create_optimizer(trainer).param_groups for p in group["params"]}
    for name, helper in helpers.items():
        for parameter in set(helper.parameters()) - own:
            if parameter in optimized:
                raise Incompatible(
                    f"The trainer's optimizer updates {name}, which is not a part of its model. Make it a submodule of "
                    "the model, so that it is synchronized and saved."
                )
            parameter.requires_grad_(False)
    return ModelWithHelpers(model, helpers)


def create_optimizer(trainer: Any) -> torch.optim.Optimizer:
    """Return a new optimizer, with the same parameter groups however the model is split."""
    library = importlib.import_module("transformers.trainer")
    given = trainer.optimizer_cls_and_kwargs
    given = given and (given[0], dict(given[1]))  # the trainer removes entries
    with _building, Patches() as patches, assigning(trainer, optimizer=None, optimizer_cls_and_kwargs=given):
        with suppress(AttributeError):
            patches.replace(library, REGROUPING)
        optimizer: torch.optim.Optimizer = trainer.create_optimizer() or trainer.optimizer
    return optimizer
