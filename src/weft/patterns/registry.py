"""The built-in patterns by name, and the construction of any pattern from its name or reference."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from weft.config import Config, is_reference
from weft.engine.pattern import Pattern
from weft.engine.step_options import DIVIDING_OPTIONS, STEP_OPTION_NAMES, StepOptions
from weft.errors import ConfigError, Incompatible, UnknownName
from weft.patterns.allreduce.pattern import AllReduce
from weft.patterns.custom.pattern import CustomPattern, EarlierCustomPattern
from weft.patterns.federated.deployed import DeployedFederated
from weft.patterns.federated.pattern import Federated
from weft.patterns.gossip.pattern import Gossip
from weft.patterns.local_sgd.pattern import LocalSGD
from weft.patterns.model_parallel.pattern import Mesh, Pipeline, Sharded, Tensor
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.user_patterns import load_class
from weft.settings.options import construct
from weft.utils.arithmetic import ceil_div

AUTO = "auto"  # in place of a pattern's name, it lets the planner choose one (see job/layouts.py)
PATTERNS: dict[str, type[Pattern]] = {
    p.name: p for p in (AllReduce, LocalSGD, Sharded, Tensor, Pipeline, Mesh, ParameterServer, Federated, Gossip)
}

AUTO_NEEDS_A_TASK = (
    "Pattern 'auto' is supported only for a task under `weft run`, `weft resume`, `weft explain` and `weft compare`. "
    "Name a pattern. `weft compare` finds the fastest one, also for a script."
)


def is_built_in(cls: type) -> bool:
    return cls is DeployedFederated or cls in PATTERNS.values()


def class_of(name: str) -> type[Pattern]:
    """Return the class of a pattern. For a reference, this imports the user's code."""
    return load_class(name) if is_reference(name) else _built_in_class(name)


def _built_in_class(name: str) -> type[Pattern]:
    if name == AUTO:
        raise Incompatible(AUTO_NEEDS_A_TASK)
    if name not in PATTERNS:
        raise UnknownName.of("pattern", name, PATTERNS)
    return PATTERNS[name]


def build(name: str, options: Mapping[str, Any]) -> Pattern:
    """Create a pattern from its name or reference and its ``-o`` options. For a reference, this imports user code.

    If an option is itself a pattern, its value may be a built-in name or a dict of the form {"kind": name, **options}.
    """
    return _construct(class_of(name), options)


def pattern_of(config: Config) -> Pattern:
    """Create a run's pattern, with the choices that its config has recorded."""
    return build(config.pattern, options_with_defaults(config)).for_run(config)


def options_with_defaults(config: Config) -> Mapping[str, Any]:
    """Return a run's pattern options, together with the step options of its task that the pattern has."""
    own = config.pattern_options
    settings = config.task_settings
    if settings is None:
        return own
    pattern = build(config.pattern, own)
    given = {*own, *(name for holder in pattern.nests for name in _given_options(own.get(holder, {})))}
    given -= {*config.defaulted} - {*config.fitted}  # an instance has a value for every option
    defaults = dict(settings.step_options)
    if given.isdisjoint(DIVIDING_OPTIONS):
        with suppress(ConfigError):  # the layout does not suit the workers, which validation reports
            defaults |= _division(pattern, config, settings.micro_batch)

    cls = type(pattern)
    options = dict(own)
    unset = _option_names(cls) - given
    applied = {name: value for name, value in defaults.items() if name in unset}
    for name, value in stored_options(cls, applied).items():
        options[name] = _given_options(own.get(name, {})) | value if name in cls.nests else value
    return options


def _division(pattern: Pattern, config: Config, micro_batch: int) -> dict[str, int]:
    """Return the option that gives micro-batches of at most this size. A pipeline may choose smaller ones itself."""
    local_batch = config.batch // pattern.workload.num_local_batches(config.workers)
    count = ceil_div(local_batch, micro_batch)
    stages = pattern.workload.num_stages(config.workers)
    return {"microbatches" if stages > 1 else "accumulate": count} if count > stages else {}


def unapplied_step_options(config: Config) -> list[str]:
    """Return the step options of a run's task that its pattern does not have."""
    asked = config.task_settings.step_options if config.task_settings else {}
    return [name for name in asked if name not in _option_names(class_of(config.pattern))]


def _option_names(cls: type[Pattern]) -> set[str]:
    return {*(field.name for field in dataclasses.fields(cls)), *step_aliases(cls)}


def stand_in_for(pattern: Pattern) -> dict[str, Any]:
    """Describe a user's pattern by Weft's own classes, for readers of its run. Return {} for a built-in one."""
    if isinstance(pattern, CustomPattern):
        return {"identity": pattern.identity}
    parent = built_in_parent(pattern)
    if parent is None or parent is pattern:
        return {}
    return {
        "parent": parent.name,
        "options": options_of(parent),
        "has_own_recovery": type(pattern.recovery) is not type(parent.recovery),
    }


def built_in_parent(pattern: Pattern) -> Pattern | None:
    """Return ``pattern`` as an instance of the nearest built-in class, or None if it derives from none."""
    parent = next((base for base in type(pattern).__mro__ if is_built_in(base)), None)
    if parent is None:
        return None
    if parent is type(pattern):
        return pattern
    options = {field.name: getattr(pattern, field.name) for field in dataclasses.fields(parent)}
    built_in: Pattern = parent(**options)
    return built_in


def build_without_import(name: str, options: Mapping[str, Any], stand_in: Mapping[str, Any]) -> Pattern | None:
    """Create a stored pattern or its stand-in, or else return None. Commands that only read a run must use this."""
    if name in PATTERNS:
        return _construct(PATTERNS[name], options)
    if "identity" in stand_in:
        return EarlierCustomPattern(stand_in["identity"])
    if "parent" in stand_in:
        return _construct(_built_in_class(stand_in["parent"]), stand_in["options"])
    return None


def build_earlier(name: str, options: Mapping[str, Any], stand_in: Mapping[str, Any]) -> Pattern:
    """Create the pattern that a run or a checkpoint had. Prefer its stand-in, because the code may have changed."""
    if stand_in.get("has_own_recovery"):
        return build(name, options)
    return build_without_import(name, options, stand_in) or build(name, options)


def _construct(cls: type[Pattern], options: Mapping[str, Any]) -> Pattern:
    label = cls.name if is_built_in(cls) else cls.__name__
    if cls is Federated and "sites" in options:
        cls = DeployedFederated
    if "experts" in options and cls in (Tensor, Pipeline, Mesh):
        raise Incompatible(
            f"The option experts is not supported with --pattern {label}, because it divides the workers of --pattern "
            "sharded. Use that pattern, or remove the option. Tensor parallelism keeps whole experts without it."
        )
    options = stored_options(cls, options)
    inner = {option: _nested(cls, option, options[option]) for option in cls.nests if option in options}
    return construct(cls, {**options, **inner}, f"pattern {label!r}")


def step_aliases(cls: type[Pattern]) -> dict[str, str]:
    """Map each step option that ``cls`` accepts on behalf of a nested pattern to the option that holds that pattern."""
    own = {field.name for field in dataclasses.fields(cls)}
    return {name: holder for holder in cls.nests for name in STEP_OPTION_NAMES if name not in own}


def stored_options(cls: type[Pattern], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``options`` as a run stores them. Under ``localsgd``, "clip_norm" becomes "within.clip_norm".

    Raises:
        ConfigError: If the two spellings of an option have different values.
    """
    result = dict(options)
    for name, holder in step_aliases(cls).items():
        if name not in result:
            continue
        value = result.pop(name)
        inner = _given_options(result.get(holder, {}))
        if inner.setdefault(name, value) != value:
            raise ConfigError(
                f"{name}={value} conflicts with {holder}.{name}={inner[name]}, which is the same option. Remove one "
                "of them."
            )
        result[holder] = inner
    return result


def _given_options(nested: Any) -> dict[str, Any]:
    """Return a nested pattern as a dict. The default step options of an instance count as not given."""
    if isinstance(nested, Pattern):
        defaults = dataclasses.asdict(StepOptions()).items()
        return dict(item for item in _plain(nested).items() if item not in defaults)
    return dict(nested) if isinstance(nested, Mapping) else {"kind": nested}


def _nested(cls: type[Pattern], option: str, value: Any) -> Pattern:
    if isinstance(value, Pattern):
        return value
    default = default_of(cls, option)
    rest = _given_options(value)
    return _construct(_built_in_class(rest.pop("kind", default.name)), rest)


def default_of(cls: type[Pattern], option: str) -> Any:
    return next(f.default for f in dataclasses.fields(cls) if f.name == option)


def options_of(pattern: Pattern) -> dict[str, Any]:
    """Return the pattern's options as plain data that ``build`` accepts."""
    return {f.name: _plain(getattr(pattern, f.name)) for f in dataclasses.fields(pattern) if f.init}


def _plain(value: Any) -> Any:
    if isinstance(value, Pattern):
        return {"kind": value.name} | options_of(value)
    return dataclasses.asdict(value) if dataclasses.is_dataclass(value) and not isinstance(value, type) else value
