"""The available patterns, by name. Add a pattern here once it passes the invariant tests."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from weft.engine.pattern import Pattern
from weft.errors import UnknownName
from weft.patterns.allreduce.pattern import AllReduce
from weft.patterns.federated.deployed import DeployedFederated
from weft.patterns.federated.pattern import Federated
from weft.patterns.gossip.pattern import Gossip
from weft.patterns.local_sgd.pattern import LocalSGD
from weft.patterns.model_parallel.mesh import Mesh
from weft.patterns.model_parallel.pipeline_pattern import Pipeline
from weft.patterns.model_parallel.sharded import Sharded
from weft.patterns.model_parallel.tensor_pattern import Tensor
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.settings.options import construct

PATTERNS: dict[str, type[Pattern]] = {
    p.name: p for p in (AllReduce, LocalSGD, Sharded, Tensor, Pipeline, Mesh, ParameterServer, Federated, Gossip)
}


def build(name: str, options: Mapping[str, Any]) -> Pattern:
    """Create the pattern called ``name`` from its ``-o`` options.

    If an option is itself a pattern, its value may be a pattern name or a dict of the form {"kind": name, **options}.
    """
    if name not in PATTERNS:
        raise UnknownName.of("pattern", name, PATTERNS)
    cls = DeployedFederated if name == Federated.name and "sites" in options else PATTERNS[name]
    inner = {o: _nested(cls, o, options[o]) for o in cls.nests if o in options}
    return construct(cls, {**options, **inner}, f"pattern {name!r}")


def _nested(cls: type[Pattern], option: str, value: Any) -> Pattern:
    if isinstance(value, Pattern):
        return value
    default = default_of(cls, option)
    rest = dict(value) if isinstance(value, Mapping) else {"kind": value}
    return build(rest.pop("kind", default.name), rest)


def default_of(cls: type[Pattern], option: str) -> Any:
    return next(f.default for f in dataclasses.fields(cls) if f.name == option)


def options_of(pattern: Pattern) -> dict[str, Any]:
    """Return the pattern's options as plain data that ``build`` accepts."""
    return {f.name: _plain(getattr(pattern, f.name)) for f in dataclasses.fields(pattern)}


def _plain(value: Any) -> Any:
    if isinstance(value, Pattern):
        return {"kind": value.name} | options_of(value)
    return dataclasses.asdict(value) if dataclasses.is_dataclass(value) and not isinstance(value, type) else value
