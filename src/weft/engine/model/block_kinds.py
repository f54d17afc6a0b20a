"""Groups a model's blocks into kinds, so that one block can stand for the others of its kind."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping

from torch import nn
from torch.nn.utils.parametrize import type_before_parametrizations

from weft.engine.inspection.hooks import hooks_of
from weft.engine.inspection.object_parts import PLAIN
from weft.engine.model.blocks import kind_of
from weft.engine.model.deferred_init import all_tensors


def identical_blocks(blocks: Mapping[str, nn.Module], treatment_of: Callable[[str], Hashable]) -> Iterator[list[str]]:
    """Yield the names of each group of blocks that have the same parent, structure and settings.

    Args:
        treatment_of: Returns what the run does to the module with a given name, such as how it splits it.
    """
    by_structure = defaultdict(list)
    for name, block in blocks.items():
        structure: list[object] = [kind_of(name)]
        for path, module in block.named_modules(prefix=name):
            kind = type_before_parametrizations(module)  # each parametrized module has a class of its own
            structure.append((path.removeprefix(name), kind, len(list(hooks_of(module))), treatment_of(path)))
        for path, tensor in all_tensors(block):
            structure.append((path, tensor.shape, tensor.dtype, tensor.requires_grad))
        by_structure[tuple(structure)].append(name)

    for names in by_structure.values():
        settings = [settings_of(blocks[name]) for name in names]
        keys = {key for each in settings for key in each}
        # A value that differs in every block is its index, or derived from it, like a drop-path rate. At least three
        # blocks are needed to tell it from a real difference.
        compared = [key for key in keys if len({each.get(key) for each in settings}) < max(3, len(names))]
        by_settings = defaultdict(list)
        for name, each in zip(names, settings, strict=True):
            by_settings[tuple(map(each.get, compared))].append(name)
        yield from by_settings.values()


def settings_of(block: nn.Module) -> dict[tuple[str, str], object]:
    return {
        (path, key): comparable(value) for path, module in block.named_modules() for key, value in vars(module).items()
    }


def comparable(setting: object) -> object:
    """Return a hashable form of a module's attribute, such as a stride or an activation function."""
    try:
        if isinstance(setting, tuple | list):
            return tuple(map(comparable, setting))
        return setting if isinstance(setting, PLAIN) else getattr(setting, "__name__", type(setting))
    except Exception:
        return type(setting)
