"""Finds a small version of an architecture and trains it in a plain loop, in a process with limited memory and time."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import resource
import warnings
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import psutil
import torch
from tests.architectures import models, shrinking
from tests.architectures.models import BATCH, STEPS, Recipe
from torch import Tensor
from torch.utils.data import default_collate

from weft.machine.linux import die_with_parent

MIB = 2**20
SMALLEST = 4 * MIB  # `sharded` gathers a smaller model at once
LARGEST = 48 * MIB
MEMORY = 1024 * MIB  # in addition to what the imports take
TIMEOUT_S = 120


class Unusable(Exception):
    """Raised if plain PyTorch cannot train a small version of a model."""


class Trained(NamedTuple):
    """The trainable parameters before and after the plain loop, and the final validation loss."""

    first: dict[str, Tensor]
    last: dict[str, Tensor]
    loss: float


def find_recipe(name: str) -> Recipe:
    """Return the first version of the model that has a suitable size, and trains."""
    if name in models.OTHERS:
        recipes = [models.OTHERS[name]]
    else:
        recipes = [models.causal(name, settings) for settings in shrinking.candidates(name)]
    errors = []
    for recipe in [each for index, each in enumerate(recipes) if each not in recipes[:index]]:
        try:
            check_size(recipe)
            train(recipe)
        except Exception as error:
            errors.append(error)
        else:
            return recipe
    raise next((error for error in errors if not isinstance(error, Unusable)), errors[0])


def check_size(recipe: Recipe) -> None:
    with torch.device("meta"):
        size = sum(p.nbytes for p in recipe.build().parameters())
    if not SMALLEST < size <= LARGEST:
        raise Unusable(f"It has {size / MIB:.0f} MiB.")


def is_sparse(recipe: Recipe) -> bool:
    """Return True for a mixture of experts. It goes by the names of classes, which Weft does not read."""
    with torch.device("meta"):
        return any("Experts" in type(module).__name__ for module in recipe.build().modules())


def train(recipe: Recipe, lora: bool = False) -> Trained:
    model = recipe.build(lora)
    params = {name: p for name, p in model.named_parameters() if p.requires_grad}
    first = {name: p.detach().clone() for name, p in params.items()}
    optimizer = models.optimizer(params.values())
    examples = recipe.examples()
    for step in range(STEPS):
        optimizer.zero_grad()
        recipe.loss(model, default_collate(examples[step * BATCH : (step + 1) * BATCH])).backward()
        optimizer.step()
    last = {name: p.detach().clone() for name, p in params.items()}  # a model may rescale its weights for inference

    with torch.no_grad():
        loss = recipe.loss(model.eval(), default_collate(examples[-BATCH:]))
    if not loss.isfinite():
        raise Unusable("Its loss is not finite.")
    return Trained(first, last, loss.item())


def bounded(function: Callable[..., Any], *args: Any) -> Any:
    """Return the result of a call in a forked process. Raise Unusable if it fails, or exceeds its memory or time."""
    context = multiprocessing.get_context("fork")
    reader, writer = context.Pipe(duplex=False)
    child = context.Process(target=answer, args=(writer, os.getpid(), function, args))
    child.start()
    writer.close()
    try:
        if not reader.poll(TIMEOUT_S):
            raise Unusable(f"It takes more than {TIMEOUT_S} s.")
        result = pickle.loads(reader.recv_bytes())
    except EOFError:
        raise Unusable("Its process died.") from None
    finally:
        child.kill()
        child.join(TIMEOUT_S)
        reader.close()
    if isinstance(result, Unusable):
        raise result
    return result


def answer(writer: Connection, parent: int, function: Callable[..., Any], args: tuple[Any, ...]) -> None:
    die_with_parent(parent)
    limit = psutil.Process().memory_info().data + MEMORY
    resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    try:
        result = function(*args)
    except Unusable as error:
        result = error
    except Exception as error:
        result = Unusable(f"{type(error).__name__}: {error}")
    writer.send_bytes(pickle.dumps(result))  # `send` would share tensors through a process that is about to end
