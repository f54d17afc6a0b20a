"""Import paths and attributes of earlier releases, which keep working although the code has moved."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType, SimpleNamespace
from typing import Any

#: Where each module is now, without the prefix "weft.".
MODULES = {
    "options": "settings.options",
    "progress": "task_support.progress",
    "update": "engine.update",
    "patterns.aspects": "engine.aspects",
    "patterns.base": "engine.pattern",
    "patterns.context": "engine.context",
    "patterns.facts": "engine.facts",
    "patterns.update": "engine.update",
    "patterns.training": "engine.training",
    "patterns.training.exchange": "engine.step.exchange",
    "patterns.training.gradient_all_reduce": "engine.training.gradient_all_reduce",
    "patterns.training.gradient_mean": "engine.training.gradient_all_reduce",
    "patterns.training.loop": "engine.training.loop",
    "patterns.training.optimizers": "engine.optimizers",
    "patterns.training.optimizers.optimizer_state": "engine.optimizers.optimizer_state",
    "patterns.training.replica": "engine.training.replica",
}
#: Where each name is now, if it has been renamed or has moved on its own.
NAMES = {
    "engine.facts.AllReduceFacts": "patterns.allreduce.facts.AllReduceFacts",
    "engine.facts.FederatedFacts": "patterns.federated.facts.FederatedFacts",
    "engine.facts.PipelineFacts": "patterns.model_parallel.planning.facts.PipelineFacts",
    "engine.facts.ShardingFacts": "patterns.model_parallel.planning.facts.ShardingFacts",
    "engine.facts.TensorFacts": "patterns.model_parallel.planning.facts.TensorFacts",
    "config.RunFolder": "storage.run_folder.RunFolder",
    "patterns.base.INNER": "engine.aspects.INNER",
    "patterns.base.Kept": "engine.aspects.ExtraState",
    "patterns.training.gradient_mean.JoinedMean": "engine.training.gradient_all_reduce.GradientAllReduce",
    "patterns.training.gradient_mean.nothing_counts": "engine.training.gradient_all_reduce.zero_weight_error",
}
#: How to compute each former attribute of ``Facts`` that no part has under the same name.
FACTS: dict[str, Callable[[Any], Any]] = {
    "allreduce": lambda facts: _family("AllReduceFacts").of(facts),
    "federated": lambda facts: _family("FederatedFacts").of(facts),
    "pipeline": lambda facts: _family("PipelineFacts").find(facts),
    "tensor": lambda facts: _family("TensorFacts").find(facts),
    "sharding": lambda facts: _sharding(facts),
    "gather_dtype": lambda facts: _sharding(facts).gather_dtype,
    "gathered_in_half": lambda facts: _sharding(facts).gathered_in_half,
    "gathered_params": lambda facts: _family("ShardingFacts").of(facts).as_gathered(facts.model.params),
    "saves_task_state": lambda facts: facts.task.saves_state,
    "crowding": lambda facts: facts.machines.slowdown,
    "speed": lambda facts: facts.machines.link,
    "link_speeds": lambda facts: facts.machines.named_links,
    "worker_gpus": lambda facts: tuple(each.gpu for each in facts.machines.workers),
    # These were copies of two flags of the config, which every new run sets.
    "reduces_chunks": lambda facts: True,
    "spreads_tables": lambda facts: True,
}


def forward_names(module: str) -> Callable[[str], Any]:
    """Return a ``__getattr__`` for ``module`` that looks up its former names."""
    old = module.removeprefix("weft.")

    def lookup(name: str) -> Any:
        if f"{old}.{name}" in NAMES:
            home, _, name = NAMES[f"{old}.{name}"].rpartition(".")
        elif old in MODULES and not name.startswith("__"):
            home = MODULES[old]
        else:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"weft.{home}"), name)

    return lookup


def former_fact(facts: Any, name: str) -> Any:
    """Return an attribute that ``Facts`` had before it was divided into parts. Users' patterns may read it."""
    if name in FACTS:
        return FACTS[name](facts)
    if not name.startswith("_"):
        for part in (facts.model, facts.data, facts.task, facts.profile, facts.findings, facts.machines):
            if hasattr(part, name):
                return getattr(part, name)
    raise AttributeError(f"'Facts' object has no attribute {name!r}")


def _family(name: str) -> Any:
    return forward_names("engine.facts")(name)


def _sharding(facts: Any) -> SimpleNamespace:
    tables = importlib.import_module("weft.patterns.parameter_server.facts").TableFacts
    parts = (facts.model.build, _family("ShardingFacts").of(facts), tables.of(facts))
    fields = {name: getattr(part, name) for part in parts for name in part.__struct_fields__}
    return SimpleNamespace(**fields, evaluates_outside_blocks=False, skippable_lists=[])


class MovedModuleFinder:
    """An import hook that creates a forwarding module for each former path."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith("weft.") or name.removeprefix("weft.") not in MODULES:
            return None
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = forward_names(module.__name__)


def install() -> None:
    sys.meta_path.append(MovedModuleFinder())
