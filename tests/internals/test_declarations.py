"""The declarations in ``weft.internals`` match both the source and the installed libraries."""

from __future__ import annotations

import ast
import importlib.util
import pkgutil
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.versions.features import FEATURES

import weft

SOURCE = Path(weft.__file__).parent
#: Names with an underscore that belong to Python itself, or that are not attributes.
PYTHON = {"_asdict", "_fields", "_make", "_replace", "_current_frames", "_exit", "_getframe", "_value2member_map_"}
PYTHON |= {"_actions", "_option_string_actions", "_default_context", "_run_module_as_main"}
TEXT = {
    "_dir",
    "_mask",
    "_orig",
    "_as",
    "_backward",
    "_hooks",
    "_implementation",
    "_s",
    "_step",
    "_sysconfigdata",
    "_timestamp",
    "_us",
}
TEXT |= {"_compile", "_scaled_dot_product_", "_reduced_precision_reduction"}
#: Names of Weft that one module reads on the instances of another.
OWN = {"_heard"}
#: Names that only select the wording of a message.
WORDING = {"_fsdp_flattened", "_is_flat_param"}
DECLARED = {
    (owner.partition(":")[0], part)
    for feature in FEATURES.values()
    for owner, names in feature.names.items()
    for part in (*re.split("[.:]", owner), *names.split())
}
NODE_TYPES = {
    ast.Attribute,
    ast.ClassDef,
    ast.Constant,
    ast.FunctionDef,
    ast.Import,
    ast.ImportFrom,
    ast.Name,
    ast.keyword,
}
SLOW_TO_IMPORT = {"transformers", "datasets", "webdataset", "lightning", "pytorch_lightning", "accelerate"}


def is_private(name: str) -> bool:
    return re.fullmatch(r"_[A-Za-z]\w*", name) is not None and not name.startswith("_weft")


def is_foreign(module: str) -> bool:
    return module.partition(".")[0] not in {"", "weft", "_typeshed", *sys.stdlib_module_names}


def is_self(node: ast.expr) -> bool:
    return ast.unparse(node) in ("self", "cls", "super()")


def defined_names(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case ast.FunctionDef(name=name) | ast.ClassDef(name=name) | ast.Name(id=name, ctx=ast.Store()):
                yield name
            case ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name, ctx=ast.Store()):
                yield name
            case ast.keyword(arg=str(name)):  # as in vars(self).update(_name=...)
                yield name


def undeclared(source: str, inherited: frozenset[str] = frozenset()) -> set[str]:
    """Return the private names that ``source`` uses, but that neither it nor a feature defines.

    ``inherited`` holds the names that a class may inherit from another module of Weft.
    """
    nodes = [node for node in ast.walk(ast.parse(source)) if type(node) in NODE_TYPES]
    declared = {name for _, name in DECLARED}
    known = {*defined_names(nodes), *declared, *PYTHON, *OWN, *WORDING}
    imported = {}
    found = set()
    for node in nodes:
        match node:
            case ast.ImportFrom(module=str(module), level=0) if is_foreign(module):
                for alias in node.names:
                    imported[alias.asname or alias.name] = f"{module}:{alias.name}"
                    if is_private(alias.name):
                        found |= {alias.name} - declared
                    elif any(map(is_private, module.split("."))) and (module, alias.name) not in DECLARED:
                        found.add(alias.name)
            case ast.Import():
                parts = {part for alias in node.names if is_foreign(alias.name) for part in alias.name.split(".")}
                found |= set(filter(is_private, parts)) - declared
            case ast.Attribute(attr=name) if is_private(name) and name not in known:
                if not (is_self(node.value) and name in inherited):
                    found.add(name)
            case ast.Constant(value=str(text)) if re.fullmatch(r"[\w.:]+", text):
                found |= set(filter(is_private, re.split("[.:]", text))) - known - TEXT

    # A method that overrides a private one is never called once the library renames that.
    for node in nodes:
        if isinstance(node, ast.ClassDef):
            methods = {each.name for each in node.body if isinstance(each, ast.FunctionDef) and is_private(each.name)}
            for base in filter(imported.__contains__, map(ast.unparse, node.bases if methods else ())):
                found |= (methods & set(dir(pkgutil.resolve_name(imported[base])))) - declared
    return found


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("param._new_name", {"_new_name"}),
        ("param._new_name = None", {"_new_name"}),
        ("getattr(param, '_new_name', None)", {"_new_name"}),
        ("vars(group)['_new_name'] = None", {"_new_name"}),
        ("from torch.optim import _new_name", {"_new_name"}),
        ("from torch.utils._pytree import new_name", {"new_name"}),
        ("import torch._new_name", {"_new_name"}),
        (
            "from torch.nn import Module\nclass A(Module):\n def _get_name(self): ...\n def _own(self): ...",
            {"_get_name"},
        ),
        ("class A:\n def _own(self): other._own()", set()),
        ("param._unsharded_param", set()),
    ],
)
def test_the_scan_finds_private_names(source, expected):
    assert undeclared(source) == expected


@pytest.mark.usefixtures("small_heap")
@pytest.mark.smoke
def test_every_private_name_is_declared():
    paths = [path for path in SOURCE.rglob("*.py") if path.parent.name != "internals"]
    sources = {str(path.relative_to(SOURCE)): path.read_text() for path in paths}
    inherited = frozenset(
        re.findall(r"(?:def |self\.(?=\w+(?:[:,][^=\n]+)? =)|^    )(_\w+)", "\n".join(sources.values()), re.M)
    )
    with_private = {path: source for path, source in sources.items() if re.search(r"\b_[A-Za-z]", source)}
    found = {path: names for path, source in with_private.items() if (names := undeclared(source, inherited))}
    assert not found, f"Use public names instead, or declare these in weft/internals: {found}"


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.ci] * (feature.library in SLOW_TO_IMPORT))
        for name, feature in FEATURES.items()
    ],
)
def test_the_installed_libraries_have_the_declared_names(name):
    feature = FEATURES[name]
    if importlib.util.find_spec(feature.library) is None or feature.is_too_old:
        pytest.skip(f"needs {feature.library} {feature.since}")
    feature.require()


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_checking_versions_imports_no_library():
    code = (
        "import sys; from tests.versions.features import FEATURES\n"
        "[feature.is_too_old for feature in FEATURES.values()]\n"
        "assert not {feature.library for feature in FEATURES.values()} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], cwd=Path(__file__).parents[2], check=True, timeout=60)
