"""Digests of what gives the tensors their meaning: label maps, vocabularies, schemas and the model's settings.

The server's values are public, so it sends their digests and each site compares them. Values that only ``data()``
creates are compared between sites. A plain digest of those could be inverted by guessing, so each pair of sites keys
its digests with a secret that the server does not have.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from numbers import Integral
from types import ModuleType
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from torch import nn

from weft.batch_size import is_tensor
from weft.comm.identity import Identity, Party
from weft.data.schema import Schema
from weft.engine.training.traversal import ENCODING_LIMITS, Traversal, children
from weft.task import Task

Digests = dict[str, bytes]  # by attribute path

DIGEST_BYTES = 16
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


def digest_encodings(task: Task, model: nn.Module, datasets: Collection[Any] = ()) -> Digests:
    """Return a digest of each encoding in the task, its module and its ``datasets``, and of each model setting."""
    sizes = [len(dataset) for dataset in datasets]
    roots = {f"self.{name}": value for name, value in attributes_of(task).items()}
    roots |= getattr(sys.modules.get(type(task).__module__), "__dict__", {})
    roots |= zip(("train_set", "validation_set"), datasets)
    found = dict(_search(roots, [*sizes, sum(sizes)], is_model=False))
    for path, module in model.named_modules(prefix="model"):
        settings = {
            f"{path}.{name}": value
            for name, value in vars(module).items()
            if module is model or value is not getattr(model, "config", None)  # all layers share it
        }
        found.update(_search(settings, (), is_model=True))

    # What client_of reads says who owns the records, so it always differs.
    local = [task.local_attributes] if isinstance(task.local_attributes, str) else [*task.local_attributes]
    if hasattr(getattr(task, "client_of", None), "__code__"):
        local += task.client_of.__code__.co_names  # type: ignore[attr-defined]
    skipped = tuple(f"{prefix}{name}." for name in local for prefix in ("", "self."))
    return {
        path: hashlib.sha256(repr(value).encode()).digest()[:DIGEST_BYTES]
        for path, value in found.items()
        if not f"{path}.".startswith(skipped)
    }


def attributes_of(task: Task) -> dict[str, Any]:
    """Return the class and instance attributes of a task, without evaluating its properties."""
    return {name: value for owner in (*reversed(type(task).__mro__), task) for name, value in vars(owner).items()}


def is_tokenizer(value: object) -> bool:
    return hasattr(type(value), "get_vocab")


def _search(roots: Mapping[str, Any], sizes: Collection[int], is_model: bool) -> Iterator[tuple[str, object]]:
    """Yield the encodings in ``roots`` and their attributes. Paths never contain dict keys, which could be data."""
    # An object is reported under each of its paths, because another site may not share it between them.
    traversal = Traversal(roots, ENCODING_LIMITS, depth_first=True, identity=lambda node: node.keys)
    for node in traversal:
        path = node.path
        value = node.value
        is_internal = path.rpartition(".")[2].startswith("_" if node.depth or is_model else "__")
        if is_internal or MACHINE_NAME.search(path) or isinstance(value, type | ModuleType | nn.Module):
            continue
        if is_model and isinstance(value, int | float | str):
            yield path, value if isinstance(value, str) else float(value)
            continue
        encoding = _as_encoding(path, value, sizes)
        if encoding:
            yield path, encoding
        elif hasattr(value, "__dict__"):
            traversal.enter(node, children(value, vars))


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
        for numbers, names, kinds in ((value.values(), value, (str, Integral)), (value, value.values(), (str,))):
            if _is_numbering(numbers) and all(isinstance(name, kinds) for name in names):
                return sorted(zip(map(int, numbers), map(str, names)))
        items: Iterable[tuple[object, object]] = value.items()
    elif is_array and path.endswith(("classes_", "categories_")):  # scikit-learn's, which may be numbers
        return value.tolist()
    elif all(isinstance(item, str) for item in value):
        are_files = all(FILE_NAME.search(item) or os.path.exists(item) for item in value)
        if are_files or RECORDS_NAME.search(path) or len({*value}) < len(value):
            return None
        return list(map(str, value))
    else:
        items = enumerate(value)

    # One encoding per column
    columns = {}
    for key, child in items:
        columns[str(key)] = _as_encoding(path, child, sizes, depth + 1)
        if not columns[str(key)]:
            return None
    return sorted(columns.items())


def _is_numbering(values: Collection[Any]) -> bool:
    """Return True for several consecutive integers from about 0. A vocabulary may reserve the first few."""
    if not all(isinstance(value, Integral) for value in values):
        return False
    numbers = set(map(int, values))
    return min(numbers) <= 4 and len(numbers) == max(numbers) - min(numbers) + 1 > 1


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
