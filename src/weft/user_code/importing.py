"""Imports a user's file or module, and explains why that fails."""

from __future__ import annotations

import difflib
import importlib
import importlib.util
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

from weft.errors import TaskError, WeftError
from weft.user_code.pinned_sources import PINNED, PinnedLoader
from weft.utils.python_versions import default_to_fork
from weft.utils.tracebacks import without_own_frames

#: True while a user's code is being imported.
IMPORTING: ContextVar[bool] = ContextVar("importing", default=False)


@contextmanager
def importing() -> Iterator[None]:
    token = IMPORTING.set(True)
    try:
        yield
    finally:
        IMPORTING.reset(token)


def check_not_imported() -> None:
    """Raise TaskError if a run is started while user code is imported, because every worker would start it too."""
    if IMPORTING.get():
        lines = [f"{f.filename}, line {f.lineno}," for f in traceback.extract_stack() if f.name == "<module>"]
        raise TaskError(
            f"{lines[-1] if lines else 'The task'} starts a run when it is imported, and every worker imports it. "
            'Move that call under `if __name__ == "__main__":`.'
        )


@dataclass(frozen=True)
class Importer:
    """Imports one ``kind`` of class, "task" or "pattern", and raises ``error`` if that fails."""

    kind: str
    error: type[WeftError]

    def check_file(self, place: str) -> Path:
        path = Path(place)
        if place in PINNED or path.is_file():
            return path
        what = f"{place!r} is a folder" if path.is_dir() else f"There is no file {place!r}"
        example = f"{self.kind}s/mine.py:My{self.kind.title()}"
        raise self.error(f"{what}{_suggest_file(path)}. Pass the path of a Python file, as in {example}.")

    def import_file(self, place: str, name: str) -> ModuleType:
        """Execute the file ``place`` as the module ``name``, even if it has been imported before."""
        path = self.check_file(place)
        loader = PinnedLoader(name, str(path))
        spec = importlib.util.spec_from_file_location(name, path, loader=loader)
        assert spec is not None
        module = importlib.util.module_from_spec(spec)
        sys.modules[name] = module
        default_to_fork()  # a new interpreter cannot import the module by this name
        folder = str(path.resolve().parent)
        if folder not in sys.path:
            sys.path.insert(0, folder)  # like `python file.py`, so that it can import sibling modules
        try:
            with importing():
                loader.exec_module(module)
        except BaseException as error:
            del sys.modules[name]
            raise self.failure(str(path), error) from error
        return module

    def import_module(self, name: str) -> ModuleType:
        try:
            with importing():
                return importlib.import_module(name)
        except ModuleNotFoundError as error:
            if error.name and f"{name}.".startswith(f"{error.name}."):
                raise self.error(
                    f"There is no module {name!r}. Pass a built-in {self.kind}, package.module:Class or "
                    "path/to/file.py:Class."
                ) from error
            raise self.failure(name, error) from error
        except Exception as error:
            raise self.failure(name, error) from error

    def failure(self, place: str, error: BaseException) -> WeftError:
        """Return the error for a failed import, with only the user's own frames."""
        frames = [
            frame
            for frame in traceback.extract_tb(error.__traceback__)
            if frame.filename != __file__ and frame.name != "get_code" and not frame.filename.startswith("<frozen")
        ]
        lines = traceback.format_list(frames) + traceback.format_exception_only(error)
        return self.error(
            f"{place} raised {type(error).__name__} on import:\n{without_own_frames(''.join(lines))}".rstrip()
        )


def _suggest_file(path: Path) -> str:
    """Suggest a Python file with a similar name in the same folder, or return ""."""
    near = difflib.get_close_matches(path.name, [each.name for each in path.parent.glob("*.py")], n=1)
    return f" (did you mean {str(path.with_name(near[0]))!r}?)" if near else ""
