"""Digests of what gives the tensors their meaning: label maps, vocabularies, schemas and the model's settings.

The server's values are public, so it sends their digests and each site compares them. Values that only ``data()``
creates are compared between sites. A plain digest of those could be inverted by guessing, so each pair of sites keys
its digests with a secret that the server does not have. The search can mistake records for such a value, so a
private run compares only the declared ones between sites.
"""

from __future__ import annotations

import hmac
import os
import re
import sys
from argparse import Namespace
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from numbers import Integral
from types import ModuleType, SimpleNamespace
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from torch import nn
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from weft.comm.identity import Identity, Party
from weft.data.schema import Schema
from weft.engine.feed.validation_sets import (
    sets_of,
)
from weft.engine.inspection.traversal import ENCODING_LIMITS, Node, Traversal, children
from weft.sites import adapters
from weft.task import Shared, Task
from weft.task_support.batch_size import is_tensor
from weft.utils.digests import hex_digest

Digests = dict[str, bytes]  # by attribute path

DIGEST_BYTES = 16
MAX_LISTED = 20  # names in one message
DATASETS = ("train_set", "validation_set")
#: The maps and lists that Weft itself asks for, and those that torch's datasets consist of.
SETTINGS = (*DATASETS, "self.metric_goals", "self.local_attributes")
TORCH_PARTS = ("tensors", "indices", "dataset", "datasets", "cumulative_sizes")
#: The names of attributes that describe a machine, and of lists that identify records.
MACHINE_NAME = re.compile(r"(\b|_)(path|file|dir|folder|root|device|version|training)s?$", re.IGNORECASE)
RECORDS_NAME = re.compile(r"(\b|_)(ids|texts)$")
FILE_NAME = re.compile(
    r"\.(jpe?g|png|tiff?|bmp|webp|dcm|nii|svs|wav|flac|mp[34]|[ct]sv|jsonl?|parquet|txt|np[yz]|pt|h5|gz)$", re.I
)
REMEDY = (
    "Use the same value everywhere, for example by declaring it in the task's file. If it is meant to differ between "
    "sites, add it to the task's local_attributes."
)
UNVERIFIED = (
    "Weft cannot verify that all sites encode their data in the same way, such as the order of features and the "
    "numbering of labels. For tables, declare a weft.data.Schema as an attribute of the task."
)


class Search:
    """A search for encodings in the task, its module and its ``datasets``, and for the model's settings.

    It leaves out what the task declares as local or shared.

    Attributes:
        digests: A digest of each value that was found.
        recognized: The values among them that are encodings, as opposed to the model's settings, by path.
        adapters: The paths among them that are settings of LoRA adapters.
        passed_over: The maps and lists that were not recognized as encodings, by path.
    """

    def __init__(self, task: Task, model: nn.Module, datasets: Sequence[Any] = ()) -> None:
        self.digests: Digests = {}
        self.recognized: dict[str, Any] = {}
        self.adapters: set[str] = set()
        self.passed_over: dict[str, Any] = {}
        self._module = type(task).__module__
        self._left_out: set[int] = set()  # the IDs of values that another path may reach too

        # What client_of reads says who owns the records, so it always differs.
        names = [*local_names(task), *declared_names(task)]
        if hasattr(getattr(task, "client_of", None), "__code__"):
            names += task.client_of.__code__.co_names  # type: ignore[attr-defined]
        self._prefixes = tuple(f"{prefix}{name}." for name in names for prefix in ("", "self."))

        by_path = dict(zip(DATASETS, datasets))
        for name, dataset in sets_of(by_path.pop("validation_set", None)).items():
            by_path[f"validation_set.{name}" if name else "validation_set"] = dataset
        sizes = [len(dataset) for dataset in by_path.values()]
        self._search(roots_of(task) | by_path, [*sizes, sum(sizes)], is_model=False)
        for path, module in model.named_modules(prefix="model"):
            settings = {
                f"{path}.{name}": value
                for name, value in vars(module).items()
                if module is model or value is not getattr(model, "config", None)  # all layers share it
            }
            self._search(settings, (), is_model=True)
            for name in getattr(module, "__constants__", ()):  # such as kernel_size, which describe_layers covers
                self.passed_over.pop(f"{path}.{name}", None)
            self._add_adapters(path, module)

    def _add_adapters(self, prefix: str, module: nn.Module) -> None:
        try:
            settings = adapters.settings_of(module)
        except (AttributeError, KeyError, TypeError, ValueError):  # an unknown layout is listed as not compared
            return
        for name in (*settings, *adapters.covered_in(module)):
            self.passed_over.pop(f"{prefix}.{name}", None)
        for name, value in settings.items():
            path = f"{prefix}.{name}"
            if not f"{path}.".startswith(self._prefixes):
                self.digests.setdefault(path, digest_of(value))
                self.adapters.add(path)

    def not_compared(self, shared: Iterable[Any]) -> list[str]:
        """Return one path for each map or list that was passed over, unless it is among the ``shared`` values."""
        return self.distinct(self.passed_over, shared)

    def distinct(self, values: Mapping[str, Any], shared: Iterable[Any]) -> list[str]:
        """Return one path for each of the ``values`` that is neither local nor among the ``shared`` ones."""
        known = self._left_out | set(map(id, shared))
        paths: dict[int, str] = {}
        for path, value in values.items():
            if id(value) not in known:
                paths.setdefault(id(value), path)
        return list(paths.values())

    def _search(self, roots: Mapping[str, Any], sizes: Collection[int], is_model: bool) -> None:
        """Search ``roots`` and their attributes. Paths never contain dict keys, which could be data."""
        # An object is reported under each of its paths, because another site may not share it between them.
        traversal = Traversal(roots, ENCODING_LIMITS, depth_first=True, identity=lambda node: node.keys)
        for node in traversal:
            path = node.path
            value = node.value
            if f"{path}.".startswith(self._prefixes):
                self._left_out.add(id(value))
                continue
            if MACHINE_NAME.search(path) or isinstance(value, type | ModuleType | nn.Module | Shared):
                continue
            if path.rpartition(".")[2].startswith("_" if node.depth or is_model else "__"):
                if type(node.holder).__module__ == self._module and _is_worth_naming(node, sizes):
                    self.passed_over[path] = value
                continue
            if is_model and isinstance(value, int | float | str):
                self.digests[path] = digest_of(value if isinstance(value, str) else float(value))
                continue
            encoding = _as_encoding(path, value, sizes)
            if encoding:
                self.digests[path] = digest_of(encoding)
                self.recognized[path] = value
                continue
            if _is_worth_naming(node, sizes):
                self.passed_over[path] = value
            if hasattr(value, "__dict__"):
                traversal.enter(node, children(value, vars))


def digest_of(canonical: object) -> bytes:
    return bytes.fromhex(hex_digest(repr(canonical)))[:DIGEST_BYTES]


def attributes_of(task: Task) -> dict[str, Any]:
    """Return the class and instance attributes of a task, without evaluating its properties."""
    return {name: value for owner in (*reversed(type(task).__mro__), task) for name, value in vars(owner).items()}


def globals_of(task: Task) -> dict[str, Any]:
    return getattr(sys.modules.get(type(task).__module__), "__dict__", {})


def roots_of(task: Task) -> dict[str, Any]:
    """Return the attributes of a task and the global variables of its file, by path."""
    return {f"self.{name}": value for name, value in attributes_of(task).items()} | globals_of(task)


def local_names(task: Task) -> list[str]:
    return [task.local_attributes] if isinstance(task.local_attributes, str) else [*task.local_attributes]


def declared_names(task: Task) -> list[str]:
    """Return the names that the task declares as shared. Only the type marks a declaration, so no name is reserved."""
    declarations = [value for value in attributes_of(task).values() if isinstance(value, Shared)]
    return sorted({name for declaration in declarations for name in declaration.names})


def is_tokenizer(value: object) -> bool:
    return hasattr(type(value), "get_vocab")


def _is_worth_naming(node: Node, sizes: Collection[int]) -> bool:
    """Return True for a map, list or vector of the user's that might be an encoding."""
    value = node.value
    is_named_set = not node.depth and node.path.startswith("validation_set.")
    if node.path in SETTINGS or is_named_set or (node.depth and _is_library_part(node)):
        return False
    if hasattr(type(value), "tolist"):
        return getattr(value, "ndim", 0) == 1 and len(value) not in (0, *sizes)
    if not isinstance(value, list | tuple | Set | Mapping) or not value:
        return False
    first = next(iter(value.values() if isinstance(value, Mapping) else value))
    return not callable(first)  # such as a list of transforms


def _is_library_part(node: Node) -> bool:
    if isinstance(node.holder, TensorDataset | Subset | ConcatDataset):
        return node.keys[-1] in TORCH_PARTS
    package = type(node.holder).__module__.partition(".")[0]
    return package in ("weft", *sys.stdlib_module_names) and not isinstance(node.holder, SimpleNamespace | Namespace)


def _as_encoding(path: str, value: Any, sizes: Collection[int], depth: int = 0) -> object:
    """Return a canonical form of a value that assigns numbers to names, or None for any other value.

    A collection whose length is in ``sizes`` has an item per record, so it is data.
    """
    if isinstance(value, Schema):
        return value
    if is_tokenizer(value):
        return sorted(value.get_vocab().items())
    if hasattr(type(value), "class_encode_column"):  # a Hugging Face dataset
        return sorted(
            (name, kind.names) for name, kind in getattr(value, "features", {}).items() if hasattr(kind, "names")
        )
    is_array = hasattr(type(value), "tolist") and not is_tensor(value) and getattr(value, "ndim", 0) == 1
    if not (is_array or isinstance(value, list | tuple | Mapping)) or len(value) in (0, *sizes) or depth > 1:
        return None

    if isinstance(value, Mapping):
        if numbered := _numbered_names(value):
            return numbered
        return _column_encodings(path, value.items(), sizes, depth)
    if is_array and path.endswith(("classes_", "categories_")):  # scikit-learn's, which may be numbers
        return value.tolist()
    if all(isinstance(item, str) for item in value):
        return None if _names_records(path, value) else list(map(str, value))
    return _column_encodings(path, enumerate(value), sizes, depth)


def _column_encodings(path: str, items: Iterable[tuple[object, object]], sizes: Collection[int], depth: int) -> object:
    """Return one encoding per column, or None if any of ``items`` is not an encoding."""
    columns = {}
    for key, child in items:
        columns[str(key)] = _as_encoding(path, child, sizes, depth + 1)
        if not columns[str(key)]:
            return None
    return sorted(columns.items())


def _numbered_names(value: Mapping[Any, Any]) -> list[tuple[int, str]]:
    """Return the sorted (number, name) pairs of a map between numbers and names, or [] for any other map."""
    for numbers, names, kinds in ((value.values(), value, (str, Integral)), (value, value.values(), (str,))):
        if _is_numbering(numbers) and all(isinstance(name, kinds) for name in names):
            return sorted(zip(map(int, numbers), map(str, names)))
    return []


def _names_records(path: str, names: Collection[str]) -> bool:
    """Return True if ``names`` look like files or values of records rather than categories."""
    are_files = all(FILE_NAME.search(name) or os.path.exists(name) for name in names)
    return are_files or bool(RECORDS_NAME.search(path)) or len({*names}) < len(names)


def _is_numbering(values: Collection[Any]) -> bool:
    """Return True for several consecutive integers from about 0. A vocabulary may reserve the first few."""
    if not all(isinstance(value, Integral) for value in values):
        return False
    numbers = set(map(int, values))
    are_consecutive = len(numbers) == max(numbers) - min(numbers) + 1
    return min(numbers) <= 4 and are_consecutive and len(numbers) > 1


def key_digests(digests: Digests, identity: Identity, others: Iterable[Party], run: str) -> dict[str, Digests]:
    """Return the digests under the secret that this site shares with each of the ``others``, by their names."""
    keyed = {}
    for other in others:
        shared = identity.key.exchange(ec.ECDH(), other.public_key)
        secret = hmac.digest(shared, f"weft encodings {run}".encode(), "sha256")
        keyed[other.name] = {
            path: hmac.digest(secret, path.encode() + digest, "sha256")[:DIGEST_BYTES]
            for path, digest in digests.items()
        }
    return keyed


def differing(own: Digests, other: Digests) -> str:
    """Name the first few attributes that both sides have, and whose values differ."""
    paths = [path[:100] for path, digest in own.items() if other.get(path, digest) != digest]
    return ", ".join(paths[:5])


def listed(names: Collection[str]) -> str:
    """Join the first few names, and count the others."""
    text = ", ".join(name[:100] for name in sorted(names)[:MAX_LISTED])
    if len(names) > MAX_LISTED:
        text += f" and {len(names) - MAX_LISTED:,} more"
    return text
