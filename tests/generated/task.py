"""A task class for each model with each source, under a name by which workers can import it."""

from tests.generated.data import SOURCES, Source
from tests.generated.entries import Setting
from tests.generated.metrics import METRICS
from tests.generated.models import MODELS, Model, Plain, WithLengths


def task_class(model: Model, source: Source, metrics: Setting, has_lengths: bool) -> type[Plain]:
    name = f"{model.name}_on_{source.name}_with_{metrics.name}"
    return globals()[f"grouped_{name}" if has_lengths else name]


for _model in MODELS:
    for _source in SOURCES:
        for _metrics in METRICS:
            _name = f"{_model.name}_on_{_source.name}_with_{_metrics.name}"
            globals()[_name] = type(_name, (*_metrics.value, _source.mixin, _model.task), {"__module__": __name__})
            globals()[f"grouped_{_name}"] = type(
                f"grouped_{_name}", (WithLengths, globals()[_name]), {"__module__": __name__}
            )
