"""The content of a run: its options, model, optimizer and data. It tells apart the runs of one command."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from weft.clusters.agents.versions import versions
from weft.config import Config
from weft.data.shards import Index
from weft.engine.facts import DatasetFact, Facts
from weft.job.fitted_settings import fitted_values
from weft.patterns import registry
from weft.utils.digests import hex_digest
from weft.utils.library_versions import is_upgraded
from weft.utils.redaction import differ
from weft.utils.run_origin import Origin, RunContent, Sample, differing
from weft.utils.run_record import OPTION, SCHEDULER

OPTIMIZER = "optimizer."  # precedes the name of a hyperparameter
TRAINING_SET = "the training set"
PRIVATE = {"the data": "it is private"}
WEIGHTS = "the initial weights"
OBJECTS = "the objects that the task holds"


class Comparison(NamedTuple):
    """The differences between two contents, and the parts that could not be compared, with the reason."""

    differences: list[str]
    uncompared: list[str]

    @property
    def note(self) -> str:
        return f"Weft could not compare {' or '.join(self.uncompared)}." if self.uncompared else ""


def data_of(facts: Facts, config: Config) -> RunContent:
    """Return the part of a run's content that describes its data."""
    workload = registry.pattern_of(config).workload
    if workload.has_private_data or workload.has_remote_data:
        return RunContent(unknown=PRIVATE)

    values = {"training examples": facts.data.train_examples, "validation examples": facts.data.test_examples}
    samples = {}
    unknown = {}
    datasets = {f"the validation set {name}".rstrip(): each for name, each in facts.data.validation_sets.items()}
    datasets[TRAINING_SET] = DatasetFact(facts.data.train_examples, facts.data.samples)
    for name, dataset in datasets.items():
        samples[name] = list(dataset.samples)
        if dataset.samples and not any(sample.exact for sample in dataset.samples):
            unknown[name] = "its examples are random"
    for name, index in facts.data.indexes.items():
        samples |= _describe_shards(f"the {name} shards", index)
    return RunContent(values=values, samples=samples, unknown=unknown, libraries=dict(facts.task.libraries))


def content_of(facts: Facts, config: Config, origin: Origin) -> RunContent:
    """Return what a task trains, given the facts of its preflight. ``origin`` describes its code and its instance."""
    record = facts.task.record
    instance = origin.task_instance
    options = {**facts.task.unpinned_options, **(instance.attributes if instance else {})}
    values: dict[str, Any] = {
        # A path may depend on the machine. The data and the weights show whether its files have changed.
        **{OPTION + name: value for name, value in options.items() if not _is_absolute_path(value)},
        **{f"defaults.{name}": value for name, value in record.task_defaults.items()},
        **{OPTIMIZER + name: value for name, value in record.optimizer.items()},
        SCHEDULER: record.scheduler or None,
    }
    shapes = [(param.name, param.shape, param.dtype, param.trainable) for param in facts.model.params]
    data = data_of(facts, config)
    samples = {"the model's parameters": _exact(shapes), **data.samples}
    content = replace(data, values=values | data.values, samples=samples, fitted=fitted_values(config))
    if data.unknown == PRIVATE:
        return content

    # Describe what the model computes. Other code and other weights already explain another loss.
    machine = [
        facts.machines.processor,
        facts.machines.cores,
        facts.machines.hosts,
        versions()["torch"],
        list(facts.model.initial_values),
    ]
    samples[_only_with(machine, "the model's layers")] = _exact(facts.model.layers)
    samples[_only_with(machine, WEIGHTS)] = _exact(facts.model.initial_values)
    inputs = [
        machine,
        origin.record.code.source_hash,
        record.task_options,
        facts.model.initial_values,
        facts.profile.loss_examples,
    ]
    samples[_only_with(inputs, "the first loss")] = [
        Sample("loss", facts.profile.first_loss, abs(facts.profile.first_loss))
    ]
    if instance:
        samples[OBJECTS] = _exact(instance.fingerprint)
    return replace(content, samples=samples)


def compare(then: RunContent | None, now: RunContent, is_instance: bool, ignored: Collection[str] = ()) -> Comparison:
    """Compare a run's content with that of a command.

    Args:
        is_instance: Whether the task is an instance. Its program may have built it from unseeded random numbers.
        ignored: The hyperparameters to leave out, as ``Origin.revisions`` names them.
    """
    if then is None:
        return Comparison([], ["the task or its data (an earlier version started the run)"])
    differences = _differences(then, now)
    unknown = then.unknown | now.unknown
    if is_instance:
        unknown |= {name: "they differ, but may be random" for name in (WEIGHTS, OBJECTS) if name in differences}
    known = [name for name in differences if name not in unknown and name.removeprefix(OPTIMIZER) not in ignored]
    return Comparison([differences[name] for name in known], [f"{name} ({why})" for name, why in unknown.items()])


def data_changes(then: RunContent | None, now: RunContent) -> dict[str, str]:
    """Describe how the data in ``now`` differs from ``then``, which is an ``Origin.data``, by the name of the part.

    What randomness or another version of a library may explain is left out.
    """
    if then is None or is_upgraded(then.libraries, now.libraries):
        return {}

    # A random flip often gives the same example twice, which then looks exact. Which examples do so is random too.
    return {
        name: text
        for name, text in _differences(then, now).items()
        if name not in now.unknown and _random_places(then, name) == _random_places(now, name)
    }


def without_random_parts(content: RunContent, again: RunContent) -> RunContent:
    """Mark the parts that differ between two preflights of one command, so that they are not compared."""
    random = dict.fromkeys(_differences(content, again), "random in each process")
    return replace(content, unknown=random | content.unknown)


def changed_values(then: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, str]:
    """Describe each changed value, by name. Keys that only one mapping has come from an upgrade, and are ignored."""
    changed = [name for name in then if name in now and differ(then[name], now[name])]
    return {name: f"{name} {then[name]} -> {now[name]}" for name in changed}


def _differences(then: RunContent, now: RunContent) -> dict[str, str]:
    differences = changed_values(then.values, now.values)
    for key, samples in then.samples.items():
        if differing(samples, now.samples.get(key, []))[0]:
            name = key.partition("@")[0]
            differences[name] = name
    return differences


def _random_places(content: RunContent, name: str) -> list[int]:
    return [place for place, sample in enumerate(content.samples.get(name, [])) if not sample.exact]


def _describe_shards(name: str, index: Index) -> dict[str, list[Sample]]:
    """Describe the files of a dataset. An index has either their checksums or their modification times."""
    sizes = [(Path(file.path).name, file.size, file.counts) for file in index.files]
    stamps = [file.checksums or file.mtime_ns for file in index.files]
    return {name: _exact(sizes), _only_with(index.has_checksums, name): _exact(stamps)}


def _exact(value: object) -> list[Sample]:
    return [Sample(hex_digest(repr(value), 16))]


def _only_with(conditions: object, name: str) -> str:
    return f"{name}@{hex_digest(repr(conditions), 8)}"


def _is_absolute_path(value: object) -> bool:
    return isinstance(value, str) and value.startswith("/")
