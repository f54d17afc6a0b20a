"""A task class for each model with each source, under a name by which workers can import it."""

from tests.generated.data import SOURCES, Source
from tests.generated.models import MODELS, Model, Plain


def task_class(model: Model, source: Source) -> type[Plain]:
    return globals()[f"{model.name}_on_{source.name}"]


for _model in MODELS:
    for _source in SOURCES:
        _name = f"{_model.name}_on_{_source.name}"
        globals()[_name] = type(_name, (_source.mixin, _model.task), {"__module__": __name__})
