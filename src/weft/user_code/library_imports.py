"""Reports which libraries a task imports, for as long as it makes no difference to import them before the task."""

from __future__ import annotations

import contextlib
import gc
import importlib.abc
import importlib.util
import operator
import os
import random
import re
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import FunctionType, ModuleType
from typing import Any

import msgspec

from weft.user_code.pinned_sources import INSTALLED, PINNED

#: Libraries that are slow to import, and are routinely imported before a ``DataLoader`` forks.
LIBRARIES = frozenset(
    {"accelerate", "datasets", "diffusers", "huggingface_hub", "peft", "sentence_transformers", "transformers", "trl"}
    | {"lightning", "pytorch_lightning", "timm", "torchaudio", "torchmetrics", "torchvision"}
    | {"pandas", "scipy", "sklearn"}
)
PRELOADED = frozenset({"torch", "numpy"})  # their submodules are reported only after one of the libraries
#: These import bitsandbytes, which initializes CUDA if there is a GPU. No import could be shared after that.
GPU_PROBES = (".bnb", ".bitsandbytes")
#: The values with which libraries turn their features on and off.
SWITCH = re.compile(rb"\d?|true|false|yes|no|on|off|lazy", re.IGNORECASE)


class ImportReport(msgspec.Struct, frozen=True):
    """A module that is being imported, or the end of all imports."""

    module: str = ""
    environ: dict[bytes, bytes] | None = None  # None if it is that of the previous report
    is_seeded: bool = False  # other code than imports has used the global generator of ``random``
    files: dict[str, str] | None = None  # the result of ``module_files``, in the last report
    #: The environment variables that the task has set so far. It is None if another host cannot set the same ones.
    variables: dict[bytes, bytes] | None = None


@contextlib.contextmanager
def reporting_imports(report: Callable[[ImportReport], None]) -> Iterator[None]:
    """Report the outermost imports of ``LIBRARIES`` as they begin.

    The reports end once the task replaces an attribute of a library, because a module that is imported afterward
    may depend on the replacement. They also end once it sets an environment variable to a value that may differ
    between processes, such as a temporary folder.
    """
    finder = ImportReporter(report)
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path[:] = [each for each in sys.meta_path if each is not finder]
    if finder.has_reported:
        report(ImportReport(files=module_files(list(sys.modules))))


class ImportReporter(importlib.abc.MetaPathFinder):
    def __init__(self, report: Callable[[ImportReport], None]) -> None:
        self.has_reported = False
        self._report = report
        self._thread = threading.get_native_id()  # which also differs in a forked process
        self._is_paused = False
        self._environ: dict[bytes, bytes] = {}
        self._common_environ = dict(os.environb)  # which every worker has at this point of the task
        self._variables: dict[bytes, bytes] | None = {}
        self._attributes = LibraryAttributes()
        self._unseeded = random.getstate()

    @property
    def _is_watching(self) -> bool:
        return not self._is_paused and threading.get_native_id() == self._thread

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        library = name.partition(".")[0]
        is_wanted = library in LIBRARIES or (library in PRELOADED and self.has_reported)
        if not (is_wanted and self._is_watching) or name in sys.modules:
            return None
        with self._paused():
            spec = importlib.util.find_spec(name)
        if spec and type(spec.loader) is SourceFileLoader and INSTALLED.search(spec.loader.path):
            spec.loader.exec_module = partial(self._execute, spec.loader.exec_module)  # type: ignore[method-assign]
        return spec

    def _execute(self, execute: Callable[[ModuleType], None], module: ModuleType) -> None:
        if self._is_watching and not self._can_share(module):
            self._is_paused = True
        if not self._is_watching:
            execute(module)
            return
        environ = dict(os.environb)
        is_seeded = random.getstate() != self._unseeded
        self._add_variables(environ)
        changed = None if environ == self._environ else environ
        self._report(ImportReport(module.__name__, changed, is_seeded, variables=self._variables))
        self._environ = environ
        self.has_reported = True
        with self._paused():
            execute(module)
            self._attributes.update()
        self._common_environ = dict(os.environb)
        if not is_seeded:
            self._unseeded = random.getstate()

    def _add_variables(self, environ: dict[bytes, bytes]) -> None:
        added = dict(environ.items() - self._common_environ.items())
        has_local_folder = any(INSTALLED.search(os.fsdecode(value)) for value in added.values())
        if self._variables is None or has_local_folder or self._common_environ.keys() - environ.keys():
            self._variables = None
        else:
            self._variables = self._variables | added

    def _can_share(self, module: ModuleType) -> bool:
        if initializes_cuda(module.__name__) or self._attributes.find_replaced():
            return False
        new_variables = os.environb.items() - self._common_environ.items()
        return all(is_constant(value) for _, value in new_variables)

    @contextlib.contextmanager
    def _paused(self) -> Iterator[None]:
        """Ignore nested imports. Also pause the garbage collector, which would take much of their time."""
        collects = gc.isenabled()
        gc.disable()
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False
            if collects:
                gc.enable()


class LibraryAttributes:
    """A snapshot of the attributes of the libraries' public modules."""

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._modules: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {}  # the live namespace and its copy
        self.update()

    def update(self) -> None:
        for name in sys.modules.keys() - self._seen:
            self._seen.add(name)
            if name.partition(".")[0] in LIBRARIES | PRELOADED and "._" not in name:
                self._modules[name] = (namespace_of(name), {})
        for _, live, saved in self._changed():
            saved.clear()
            saved.update(live)

    def find_replaced(self) -> str:
        """Return the name of an attribute that has been replaced since the last update, or ""."""
        for name, live, saved in self._changed():
            for key, value in (live | saved).items():
                is_cache = key.startswith("_") and not callable(value)
                is_original = live.get(key) is value if key in saved else self._is_exported(key, value)
                if not (is_original or is_cache or is_observer(value) or is_observer(live.get(key))):
                    return f"{name}.{key}"
        return ""

    def _is_exported(self, key: str, value: Any) -> bool:
        """Return True for a new attribute that a package has taken from its own modules, as lazy packages do."""
        return issubclass(type(value), ModuleType) or any(
            saved.get(key, self) is value for _, saved in self._modules.values()
        )

    def _changed(self) -> Iterator[tuple[str, dict[str, Any], dict[str, Any]]]:
        for name, (live, saved) in self._modules.items():
            if len(live) != len(saved) or any(map(operator.is_not, live.values(), saved.values())):
                yield name, live, saved


def is_observer(value: Any) -> bool:
    """Return True for a function of Weft. The preflight wraps a few of torch's, without changing their results."""
    return type(value) is FunctionType and value.__globals__.get("__name__", "").startswith("weft.")


def is_constant(value: bytes) -> bool:
    """Return True if an environment variable's value is a switch, a library's folder or a literal of the user's."""
    if SWITCH.fullmatch(value) or INSTALLED.search(os.fsdecode(value)):
        return True
    return any(b'"%s"' % value in source or b"'%s'" % value in source for source in PINNED.values())


def initializes_cuda(name: str) -> bool:
    """Return True if this process uses a GPU, and importing the module ``name`` is known to do so too."""
    return name.endswith(GPU_PROBES) and "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized()


def namespace_of(name: str) -> dict[str, Any]:
    """Return the attributes of an imported module, without making a lazy one load."""
    with contextlib.suppress(AttributeError):
        namespace: dict[str, Any] = object.__getattribute__(sys.modules.get(name), "__dict__")
        return namespace
    return {}


def module_files(names: Iterable[str]) -> dict[str, str]:
    """Return the file of each of these imported modules that has one."""
    files = {name: namespace_of(name).get("__file__") for name in names}
    return {name: ascii(file) for name, file in files.items() if isinstance(file, str)}
