"""A task class for each model with each source, under a name by which workers can import it."""

from functools import cache
from itertools import product
from typing import Any

from tests.generated.data import SOURCES, Source
from tests.generated.entries import Setting
from tests.generated.metrics import METRICS
from tests.generated.models import MODELS, Model, Plain, TrainerScript, WithLengths

import weft


class FromScript(weft.TrainerTask):
    """Knows only the trainer of a ``script``. ``arguments`` are for the trainer, and ``options`` for the script."""

    script: type[TrainerScript]

    def __init__(self, options: dict[str, Any], arguments: dict[str, Any]) -> None:
        self.arguments = arguments
        self.options = options

    def trainer(self):
        return self.script(**self.options).trainer(**self.arguments)


def name_of(model: Model, source: Source, metrics: Setting, has_lengths: bool) -> str:
    return f"{'grouped_' if has_lengths else ''}{model.name}_on_{source.name}_with_{metrics.name}"


@cache
def plain_class(model: Model, source: Source, metrics: Setting) -> type[Plain]:
    """Return the class that the oracles use."""
    return type(f"plain_{model.name}", (*metrics.value, source.mixin, model.task), {"__module__": __name__})


def __getattr__(name: str) -> type[weft.Task]:
    """Create the class that Weft trains. Thousands of subclasses would slow down each ``isinstance(x, weft.Task)``."""
    if name not in PARTS:
        raise AttributeError(name)
    model, source, metrics, has_lengths = PARTS[name]
    base = plain_class(model, source, metrics)
    members = {"__module__": __name__}
    if model.has_trainer:
        members |= {"script": base, "live_data": base.live_data, "reseeds_generators": base.reseeds_generators}
        base = FromScript
    globals()[name] = type(name, (WithLengths, base) if has_lengths else (base,), members)
    return globals()[name]


PARTS = {name_of(*parts): parts for parts in product(MODELS, SOURCES, METRICS, (False, True))}
