"""Construction and validation of a task's model in the preflight."""

from __future__ import annotations

import gc
import textwrap
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from msgspec.structs import replace
from torch import nn
from torch.nn.parameter import is_lazy

from weft.codecs.spec import NONE
from weft.config import Config
from weft.engine.checks.trial_pass import passes_for
from weft.engine.facts import BuildFacts, Casting, FamilyFacts
from weft.engine.model.batch_placement import place_model
from weft.engine.model.device_map import check_device_map
from weft.engine.model.quantized_layers import check_not_cast, quantized_layers
from weft.engine.model.running_buffers import saved_buffers
from weft.engine.model.task_device import place_modules
from weft.engine.pattern import Pattern
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.data import Data
from weft.engine.preflight.dtypes import choose
from weft.engine.preflight.mixed_precision import autocasting
from weft.engine.preflight.outcome import PASSED, Failed, Outcome
from weft.engine.preflight.parent_weights import check_parent
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial_batches import BatchLimits, first_batches
from weft.engine.state.model_state import load_weights
from weft.errors import Incompatible, TaskError
from weft.machine.out_of_memory import begin_phase
from weft.resilience.checkpoint import check_same_model
from weft.task import Task
from weft.user_code.patching import wrapped

AS_REAL = "store its real and imaginary parts in a real tensor, and call torch.view_as_complex on it in forward"


class TooLarge(BaseException):
    """Raised to abandon ``Task.model``. It is not an Exception, so that the task's code does not catch it."""


class ModelBuilder:
    """Builds the preflight's model. A pattern may provide a subclass that builds only a part of it."""

    uses_cpu = False  # whether the preflight runs on the CPU although the workers use GPUs

    def build(self, task: Task) -> Any:
        """Return the task's model. It may lack values until ``shrink`` is called."""
        return task.model()

    def quantize(self, task: Task, model: nn.Module, device: torch.device) -> None:
        """Give quantized layers the shapes that checkpoints hold. They are quantized when they are first moved."""
        for layer in quantized_layers(model).values():
            layer.to(device)

    def shrink(self, task: Task, model: nn.Module) -> None:
        """Reduce ``model`` in place to what the preflight runs."""

    def rebuild(self, task: Task, device: torch.device, casting: Casting) -> nn.Module:
        model = self.build(task)
        self.shrink(task, model)
        place_modules(task, model, device)
        return place_model(model, device, casting)

    def build_facts(self, task: Task, model: nn.Module, casting: Casting) -> BuildFacts:
        return BuildFacts()

    def family_facts(self) -> list[FamilyFacts]:
        """Return what building the model has shown, as far as only the pattern reads it."""
        return []

    def fall_back(self, error: Exception) -> bool:
        """Return True if the preflight should start again after ``error``, with the model built in another way."""
        return False

    def clean_up(self) -> None:
        """Free the model of a failed attempt."""
        gc.collect()


@contextmanager
def restored_on_error(task: Task) -> Iterator[None]:
    """Restore the task's attributes after an exception, because they may refer to an abandoned model."""
    attributes = dict(vars(task))
    try:
        yield
    except BaseException:
        vars(task).clear()
        vars(task).update(attributes)
        raise


@contextmanager
def limiting_parameters(limit_bytes: float) -> Iterator[None]:
    """Raise TooLarge once this thread has added parameters of more than ``limit_bytes`` to modules, on any device."""
    thread = threading.get_ident()
    seen: set[tuple[int, str]] = set()

    def count(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        nonlocal limit_bytes
        if threading.get_ident() != thread or (id(module), name) in seen or nn.parameter.is_lazy(parameter):
            return
        seen.add((id(module), name))
        limit_bytes -= parameter.numel() * parameter.itemsize
        if limit_bytes < 0:
            raise TooLarge

    def count_copy(copy_parameter: Any, parameter: nn.Parameter, memo: dict[int, Any]) -> Any:
        """Count the layers that are cloned, as in ``nn.TransformerEncoder``, which calls no hook."""
        result = copy_parameter(parameter, memo)
        count(result, "", result)
        return result

    with (
        nn.modules.module.register_module_parameter_registration_hook(count),
        wrapped(nn.Parameter, "__deepcopy__", count_copy),
    ):
        yield


def make_model(
    request: PreflightRequest, builder: ModelBuilder, data: Data, device: torch.device
) -> tuple[nn.Module, Casting]:
    """Build and validate the task's model.

    Return the model on ``device``, and the Casting that it needs. The model must match the saved one. The tensors that
    ``--init-matching`` exempts from that are listed in ``data.notes``.
    """
    task = request.task
    pattern = request.pattern
    config = request.config
    saved = request.saved_model
    name = request.name
    model = builder.build(task)
    if not isinstance(model, nn.Module):
        raise TaskError(f"{name}.model returned {type(model).__name__}. Return a torch.nn.Module.")
    if not list(model.parameters()):
        raise TaskError(f"{name}.model has no parameters, so there is nothing to train.")
    check_lazy(model, name)
    check_complex(model, name, pattern, config)
    check_device_map(model)
    builder.quantize(task, model, device)
    if saved and saved.shapes:
        state = {key: torch.empty(shape, device="meta") for key, shape in saved.shapes.items()}
        if saved.is_parent:
            data.notes.extend(check_parent(state, model, config.init_matching))
        else:
            check_same_model(state, model)
    builder.shrink(task, model)
    place_modules(task, model, device)
    model.to(device)
    begin_phase("passes")
    limits = BatchLimits.of(request, model)
    batches = partial(first_batches, task, data, limits)
    with casting_precision(task, model, device, pattern), passes_for("dtypes"):
        casting = choose(task, model, config.dtype, batches, limits.microbatch, config.accepts_differences)
    begin_phase("state")
    casting = replace(casting, model=sorted(Abridgement.of(model).extend(casting.model)))
    check_not_cast(model, casting, name)
    return model, casting


def casting_precision(
    task: Task, model: nn.Module, device: torch.device, pattern: Pattern
) -> AbstractContextManager[None]:
    """Return the context in which to find the tensors that need a cast. Autocast lets them differ in dtype."""
    dtype = pattern.step_options.autocast_dtype
    trained = {p.dtype for p in model.parameters() if p.requires_grad}
    needs_one_dtype = pattern.capabilities.splits_model and len(trained) > 1  # FSDP reduces gradients in one tensor
    if not dtype or needs_one_dtype:
        return nullcontext()
    return autocasting(task, dtype, device, only_if_needed=False)


def trainable(model: nn.Module, name: str) -> dict[str, nn.Parameter]:
    params = {n: p for n, p in model.named_parameters() if p.requires_grad}
    if not params:
        raise TaskError(f"{name}.model has only frozen parameters. Leave requires_grad=True on the ones to train.")
    return params


def eval_mode_warning(model: nn.Module, name: str) -> str:
    """Return a warning if a Hugging Face model with dropout would be trained in eval mode, or ""."""
    for module in model.modules():
        if module.training or not hasattr(type(module), "from_pretrained"):
            continue
        is_off = any(isinstance(each, nn.Dropout) and each.p and not each.training for each in module.modules())
        if is_off and any(p.requires_grad for p in module.parameters()):
            return (
                f"{name}.model has a {type(module).__name__} in eval mode, as from_pretrained leaves it, so it is "
                "trained without dropout. To enable dropout, return model.train()."
            )
    return ""


def probe_state_loading(model: nn.Module, name: str, device: torch.device) -> Outcome:
    """Check that the model can load its own state. Its hooks may change it, so do not use it afterward."""
    try:
        load_weights(model, dict(model.state_dict()), device, only_matching=False)
    except Exception as error:
        reason = textwrap.shorten(f"{type(error).__name__}: {error}", 300)
        return Failed(
            f"{name}'s model cannot load its own checkpoints ({reason}). A resume, a restart after a failure and "
            "result.model() depend on that. Make model.load_state_dict(model.state_dict()) work, for example "
            "with register_load_state_dict_pre_hook."
        )
    return PASSED


def check_complex(model: nn.Module, name: str, pattern: Pattern, config: Config) -> None:
    """Raise an error if the model has complex parameters that the pattern or one of its options cannot train."""
    if not pattern.capabilities.supports_complex:
        subject = "a split model" if pattern.capabilities.splits_model else f"pattern {pattern.name!r}"
        check_real(model, name, subject, "Train the full model with --pattern allreduce, localsgd or gossip")
        return
    for n, p in model.named_parameters():
        if p.dtype == torch.complex32:
            raise TaskError(f"Parameter {n!r} of {name}'s model is complex32, which is not supported. Use complex64.")

    options = pattern.common_options
    needs_real = {
        f"compress={options.compress}": options.compress != NONE,
        f"combine={options.combine}": options.aggregates_robustly,
        f"attack={config.attack}": config.attackers > 0,
    }
    option = next((option for option, is_set in needs_real.items() if is_set), "")
    trained = next((n for n, p in model.named_parameters() if p.is_complex() and p.requires_grad), "")
    if option and trained:
        raise Incompatible(
            f"{name}.model has a complex parameter ({trained!r}), which {option} does not support. Remove that "
            f"option, or {AS_REAL}."
        )


def check_real(model: nn.Module, name: str, subject: str, remedy: str) -> None:
    """Raise Incompatible if the model has complex parameters or complex128 buffers, which ``subject`` cannot handle."""
    if unsupported := [n for n, p in model.named_parameters() if p.is_complex()]:
        raise Incompatible(
            f"{name}.model has a complex parameter ({unsupported[0]!r}), which {subject} does not support. {remedy}, "
            f"or {AS_REAL}."
        )
    if unsupported := [n for n in saved_buffers(model) if model.get_buffer(n).dtype == torch.complex128]:
        raise Incompatible(
            f"Buffer {unsupported[0]!r} of {name}'s model is complex128, which {subject} does not support. Use "
            "complex64. If model() computes the buffer, you can instead exclude it from checkpoints with "
            "register_buffer(..., persistent=False)."
        )


def check_lazy(model: nn.Module, name: str) -> None:
    for n, t in (*model.named_parameters(), *model.named_buffers()):
        if is_lazy(t):
            raise TaskError(
                f"{n} of {name}'s model has no shape yet. A lazy layer such as nn.LazyLinear infers its shape from "
                "the first batch, but workers need the shape before training starts. Run a batch through the model "
                "in model() before returning it, as in model(torch.zeros(2, num_features)), or use a layer with an "
                "explicit input size."
            )
