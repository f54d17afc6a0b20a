"""Imports patterns by reference, which is "path/to/file.py:Class" or "package.module:Class"."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import zlib
from pathlib import Path
from types import ModuleType

from weft.engine.pattern import Pattern
from weft.errors import ConfigError, UnknownName, reject_urls
from weft.user_code.importing import Importer
from weft.utils.python_versions import annotations_of

IMPORTER = Importer("pattern", ConfigError)
#: The module of each file that this process has imported, with the file's content at that time.
_files: dict[str, tuple[ModuleType, bytes]] = {}


def full_reference(text: str) -> str:
    """Return the form of a reference that is stored with a run. The class may be omitted if the file has only one."""
    reject_urls(pattern=text)
    place, _, name = text.rpartition(":")
    if text.endswith(".py"):
        place = text
        name = ""
    if "=" in name and not text.endswith(".py"):
        raise ConfigError(f"Pattern {text!r} ends with an option. Pass the option separately, as in -o {name}.")
    if not place:
        raise ConfigError(f"Pattern {text!r} has no file or module. Write path/to/file.py:{name}.")
    if place.endswith(".py"):
        place = str(IMPORTER.check_file(place).resolve())  # the run may be resumed from another directory
    if not name:
        names = _patterns_in(_import(place))
        if len(names) != 1:
            raise ConfigError(
                f"{place!r} defines {len(names)} patterns ({', '.join(names) or 'none'}), but one is needed. Define a "
                "subclass of weft.CustomPattern, and select it with path/to/file.py:MyPattern."
            )
        name = names[0]
    return f"{place}:{name}"


def load_class(reference: str) -> type[Pattern]:
    """Import a pattern's class, which runs the code of its file."""
    place, _, name = reference.rpartition(":")
    module = _import(place)
    cls = getattr(module, name, None)
    if not isinstance(cls, type):
        raise UnknownName.of(f"pattern class in {place}:", name, _patterns_in(module))
    if not issubclass(cls, Pattern):  # the name may come from a run folder, and a constructor can do anything
        raise ConfigError(f"{name} is not a pattern. Derive it from weft.CustomPattern or from a built-in pattern.")
    _check_options(cls)
    return cls


def forget_edited_files() -> None:
    """Make the next run import each edited file again. Until then, a run keeps the code that it began with."""
    for place, (_, source) in list(_files.items()):
        if _source_of(place) != source:
            del _files[place]


def _import(place: str) -> ModuleType:
    if not place.endswith(".py"):
        return IMPORTER.import_module(place)
    if place not in _files:
        source = _source_of(place)
        name = f"weft_pattern_{zlib.crc32(place.encode(errors='replace')):08x}"  # files may have the same name
        _files[place] = (IMPORTER.import_file(place, name), source)
    module, _ = _files[place]
    return module


def _source_of(place: str) -> bytes:
    with contextlib.suppress(OSError):
        return Path(place).read_bytes()
    return b""


def _patterns_in(module: ModuleType) -> list[str]:
    classes = inspect.getmembers(module, inspect.isclass)
    return [name for name, cls in classes if issubclass(cls, Pattern) and cls.__module__ == module.__name__]


def _check_options(cls: type[Pattern]) -> None:
    """Reject a class attribute that looks like an option or a new default, but that the constructor would ignore."""
    if "__dataclass_fields__" not in vars(cls):
        for name, annotation in annotations_of(cls).items():
            if "ClassVar" not in str(annotation):
                raise ConfigError(
                    f"{cls.__name__}.{name} would have no effect as an option, because the class is not a dataclass. "
                    "Decorate it with @dataclass(frozen=True)."
                )
    for field in dataclasses.fields(cls):
        owner = next((base for base in cls.__mro__ if field.name in vars(base)), None)
        if owner is None:
            continue
        if "__dataclass_fields__" not in vars(owner) or field.name not in annotations_of(owner):
            raise ConfigError(
                f"{owner.__name__}.{field.name} would have no effect, because it is not a dataclass field. Give it a "
                "type annotation, and decorate the class with @dataclass(frozen=True)."
            )
