"""Lookup of a name in an installed library, including the attributes that only its instances have."""

from __future__ import annotations

import contextlib
import dis
import inspect
import pkgutil
from collections.abc import Iterator
from types import CodeType, FunctionType


def has_name(owner: str, name: str) -> bool:
    """Return True if the module, class or function at the path ``owner`` has the attribute ``name``, or assigns it.

    Assignments are found in the bytecode, because creating an instance may need a process group or a GPU. An annotation
    or a read does not count, since either can outlive the attribute.
    """
    try:
        resolved = pkgutil.resolve_name(owner if ":" in owner else f"{owner}:")
    except (ImportError, AttributeError):
        return False
    return hasattr(resolved, name) or any(_assigns(code, name) for code in _code_of(resolved))


def _code_of(owner: object) -> Iterator[CodeType]:
    """Yield the code of a function, or of the methods of a class and its bases."""
    members = [owner]
    if isinstance(owner, type):
        members = [member for base in owner.__mro__ for member in vars(base).values()]
    for member in members:
        if isinstance(member, FunctionType) and isinstance(function := inspect.unwrap(member), FunctionType):
            yield function.__code__
            # torch.compile replaces Module.__init__ with a function that calls the original.
            for cell in function.__closure__ or ():
                with contextlib.suppress(ValueError):  # the cell is empty
                    if isinstance(cell.cell_contents, FunctionType):
                        yield cell.cell_contents.__code__


def _assigns(code: CodeType, name: str) -> bool:
    if name in code.co_consts and "__setattr__" in code.co_names:  # as in nn.Module.__init__
        return True
    if name in code.co_names:
        if any(step.opname == "STORE_ATTR" and step.argval == name for step in dis.get_instructions(code)):
            return True
    return any(_assigns(inner, name) for inner in code.co_consts if isinstance(inner, CodeType))
