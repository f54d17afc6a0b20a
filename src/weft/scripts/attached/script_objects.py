"""Saves and restores the objects in a script's variables that training changes, such as an EMA of the model.

A checkpoint knows an object by the name of its variable. The resumed script creates it at one of three times:

- Before ``run.load()``, which restores it.
- Before the first training batch. It is restored when the script next asks for a batch, unless the script creates it
  again in every epoch.
- During training. A list or dict of tensors is put into its variable beforehand, if that is None or empty. Any other
  object is lost, which stops the run if training has kept updating it.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from types import FrameType
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from weft.comm.link import all_gather_object
from weft.config import COMMON_PART, part_of
from weft.engine.inspection.fingerprints import class_name, fingerprint
from weft.engine.inspection.object_parts import children_of, inspectable_children
from weft.engine.inspection.rng_state import generator_state, set_generator_state
from weft.engine.inspection.traversal import MAX_ITEMS
from weft.errors import CheckpointError
from weft.scripts.attached.lockstep import Call
from weft.scripts.attached.object_state import ObjectCodec, address_of, is_sharded, numbers_of
from weft.scripts.attached.script_state import Variable, find_variables, is_generator, script_frames
from weft.scripts.attached.strategy import is_power_of_two
from weft.scripts.attached.training_setup import Setup
from weft.utils.tracebacks import one_line

CREATED_LATER = "the script creates it too late"
CREATE_EARLIER = "Create it before run.load()"
SAVE_YOURSELF = "Pass its state to run.save, and restore it from the result of run.load()"


@dataclass
class History:
    """What this process has seen of the object in one variable."""

    first: str  # its fingerprint at first sight, or "" if the variable was empty until then
    numbers: list[dict[str, Any]]  # those of its owners at that time
    latest: Callable[[], Any]  # returns the identity of the object that the variable held last
    is_late: bool = False  # it appeared after run.load(), at the start of a pass
    is_rebuilt: bool = False  # the script replaces it before a pass begins
    is_replaced: bool = False  # the script has replaced it at any time
    has_lasted: bool = False  # it has stayed the same object into another pass
    born: str = ""  # its fingerprint at first sight, even in a variable that was empty
    is_restored: bool = False
    at_stream: str = ""  # for a generator, its state when a stream's pass began


class Survey(NamedTuple):
    objects: dict[str, Variable]
    empty: dict[str, Variable]  # the variables that may get an object later
    codec: ObjectCodec


class ScriptObjects:
    """Follows the stateful objects in a script's variables, from ``run.load()`` or the first batch on."""

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        #: Returns the objects that checkpoints include anyway.
        self.covered: Callable[[], Iterable[Any]] = tuple
        self._all_shapes = [p.shape for p in setup.model.parameters()]
        self._trained_shapes = [p.shape for p in setup.model.parameters() if p.requires_grad]
        self._histories: dict[str, History] = {}
        self._were_empty: set[str] = set()
        self._empty_at_load: set[str] | None = None  # None until run.load() is called
        self._pending: dict[str, dict[str, Any]] = {}  # the saved objects that have not been restored
        self._for_pass: dict[str, dict[str, Any]] = {}  # all of them, until an interrupted pass continues
        self._replayed: list[tuple[Any, str, str]] = []  # generators with their states before a replay, and as saved
        self._frames: list[FrameType] = []  # those of run.load(), until training begins
        self._others: Callable[[], Mapping[str, Any]] = dict
        self._missing_others: set[str] = set()  # those that were saved, and that no variable identifies
        self._loaded_step = 0
        self._is_new_pass = True
        self._has_saved = False  # since the latest training batch

    # -- finding the objects

    def _is_state(self, value: Any) -> bool:
        if isinstance(value, dict | list) and 0 < len(value) <= MAX_ITEMS:  # a copy of the weights
            tensors = list(children_of(value).values())
            if not all(isinstance(each, Tensor) for each in tensors):
                return False
            shapes = [each.shape for each in tensors]
            if shapes in (self._all_shapes, self._trained_shapes):
                return True
            trained = (name for name, p in self.setup.model.named_parameters() if p.requires_grad)
            return isinstance(value, dict) and all(name in value for name in trained)
        return is_generator(value) or hasattr(type(value), "state_dict")

    def _survey(self, begins_pass: bool = False, frames: Iterable[FrameType] | None = None) -> Survey:
        """Search the script's variables, and bring the objects' histories up to date."""
        found = find_variables(lambda value: _is_empty(value) or self._is_state(value), frames)
        survey = Survey({}, {}, ObjectCodec(self.setup.model, self.setup.device))
        covered = {id(each): each for each in self.covered()}
        names = {id(history.latest()): name for name, history in self._histories.items()}
        for name, variable in found.items():
            if _is_empty(variable.value):
                survey.empty[name] = variable
            elif id(variable.value) not in covered:
                with contextlib.suppress(Exception):  # a value that cannot be read is left out
                    if isinstance(variable.value, nn.Module | dict | list):
                        if not survey.codec.own_tensors(variable.value):
                            continue
                        if isinstance(variable.value, nn.Module):  # a later alias must not rename it
                            name = names.get(id(variable.value), name)
                    self._observe(name, variable, survey.codec, begins_pass)
                    survey.objects[name] = variable
        self._were_empty.update(survey.empty)
        return survey

    def _observe(self, name: str, variable: Variable, codec: ObjectCodec, begins_pass: bool) -> None:
        identity = _identity_of(variable.value)
        history = self._histories.get(name)
        if history is None:
            born = codec.fingerprint(variable.value)
            first = "" if _is_within(name, self._were_empty) and not begins_pass else born
            numbers = list(map(numbers_of, _owners_of(variable)))
            is_late = begins_pass and self._empty_at_load is not None
            self._histories[name] = History(first, numbers, _reference(identity), is_late, born=born)
        elif history.latest() is not identity:
            history.latest = _reference(identity)
            history.is_replaced = True
            history.is_rebuilt = begins_pass
        elif begins_pass:
            history.has_lasted = True

    # -- following the loop

    def begin_pass(self) -> None:
        self._is_new_pass = True
        self._restore_late()

    @property
    def _is_resuming(self) -> bool:
        """Whether saved objects are still missing, and the script has not trained since ``run.load()``."""
        return bool(self._pending) and self.setup.lockstep.steps == self._loaded_step

    def resume_pass(self) -> None:
        """Restore everything again, because the script has repeated the start of an epoch that was interrupted."""
        if self._for_pass:
            self._pending = self._for_pass
            self._for_pass = {}
            survey = self._survey(begins_pass=True)
            self._fill_empty(survey)
            self._restore_existing(survey)

    def begin_stream(self, is_resumed: bool) -> None:
        """Record the generators' states, or rewind them for a stream that is read again up to its saved position."""
        for history in self._histories.values():
            if not is_generator(generator := history.latest()):
                continue
            if not is_resumed:
                history.at_stream = generator_state(generator)
            elif history.at_stream:
                self._replayed.append((generator, history.at_stream, generator_state(generator)))
                set_generator_state(generator, history.at_stream)

    def on_training_batch(self, number: int) -> None:
        for generator, start, saved in self._replayed:
            if generator_state(generator) == start:  # the stream does not use it
                set_generator_state(generator, saved)
        self._replayed = []
        self._for_pass = {}
        if self._is_new_pass:  # run.split begins no pass
            self._restore_late()
        if not self._is_resuming:
            self._frames = []

        # A search in every short epoch would slow training, and only late objects need it.
        begins_pass = self._is_new_pass or self._has_saved
        has_late = begins_pass and any(each.is_late for each in self._histories.values())
        if is_power_of_two(number) or self._has_saved or has_late:
            self._check_pending(self._survey(begins_pass))
        self._is_new_pass = self._has_saved = False

    # -- saving

    def state(self, values: Mapping[str, Any], others: Mapping[str, Any]) -> dict[str, Any]:
        """Return this worker's entries of a checkpoint. All workers must call this together.

        Args:
            values: What the script has passed to ``run.save``. It restores the objects among them itself.
            others: The objects that the checkpoint holds by their type.

        Raises:
            CheckpointError: If the run has lost an object in its resume.
        """
        self._restore_late()
        survey = self._survey()
        self._check_pending(survey, is_final=True)
        self._has_saved = True
        changed = self._changed(survey, values)

        # Gathering a sharded object is a collective, so the workers agree on these first.
        link = self.setup.link
        sharded = [name for name, each in survey.objects.items() if _has_shards(each.value, survey.codec)]
        reports = all_gather_object(link, [sharded, changed])
        names = set(changed) - set(sharded)
        for name in sharded:
            if all(name in theirs for theirs, _ in reports) and any(name in theirs for _, theirs in reports):
                names.add(name)
        entries = {name: self._entry(name, survey) for name in sorted(names)}
        self.setup.lockstep.agree(Call.SAVE)  # the others help if one worker's object gathers a sharded model

        # Store what equals rank 0's state only once.
        if link.world > 1:
            digests = {name: fingerprint(entry["state"]) for name, entry in entries.items() if "state" in entry}
            of_first = all_gather_object(link, digests)[0]
            for name, digest in digests.items():
                if link.rank and of_first.get(name) == digest:
                    entries[name]["state"] = None
        found = {id(each.value) for each in survey.objects.values()}
        return {"objects": entries, "also_objects": [name for name, each in others.items() if id(each) in found]}

    def _changed(self, survey: Survey, values: Mapping[str, Any]) -> list[str]:
        """Return the names of the objects that have changed, and that nothing else saves."""
        passed = {address_of(leaf) for leaf in tree_leaves(dict(values)) if isinstance(leaf, Tensor)}
        addresses = {
            name: set(map(address_of, survey.codec.contents(each.value)[0])) for name, each in survey.objects.items()
        }
        taken: set[int] = set()
        changed = []
        for name in sorted(addresses, key=lambda name: -len(addresses[name])):
            value = survey.objects[name].value
            history = self._histories[name]
            if isinstance(value, nn.Module | dict | list):
                if addresses[name] <= taken:  # a layer or a view of a larger object
                    continue
                taken |= addresses[name]
            if name.rpartition(".")[2] in values or (addresses[name] & passed and not isinstance(value, Optimizer)):
                continue
            if history.is_restored or survey.codec.fingerprint(value) != history.first:
                changed.append(name)
        return changed

    def _entry(self, name: str, survey: Survey) -> dict[str, Any]:
        variable = survey.objects[name]
        history = self._histories[name]
        numbers = [
            {key: each for key, each in numbers_of(owner).items() if not history.first or before.get(key) != each}
            for owner, before in zip(_owners_of(variable), history.numbers, strict=False)
        ]
        entry = {
            "kind": _kind_of(variable.value),
            "born": history.born,
            "is_rebuilt": history.is_rebuilt,
            "is_replaced": history.is_replaced,
            "is_updated": self._is_updated(name, survey),
            "has_lasted": history.has_lasted,
            "was_empty": not history.first,
            "at_stream": history.at_stream,
            "numbers": numbers,
        }
        try:
            return entry | {"state": survey.codec.state_of(name, variable.value)}
        except Exception as error:  # the rest of the checkpoint is still worth saving
            problem = error.message if isinstance(error, CheckpointError) else one_line(error)
        self.setup.recorder.warn(
            f"The checkpoint does not include {name}, which changed during training ({problem.rstrip('.')}), so a "
            f"resume will stop. {SAVE_YOURSELF}.",
            about=f"unsaved {name}",
            on_any_rank=True,
        )
        return entry | {"problem": problem}

    def _is_updated(self, name: str, survey: Survey) -> bool:
        """Return True if the variable has always held the same object, and training has changed that in place."""
        history = self._histories[name]
        return not history.is_replaced and survey.codec.fingerprint(survey.objects[name].value) != history.born

    # -- restoring

    def begin(self) -> Survey:
        """Record what exists when the script calls ``run.load()``."""
        survey = self._survey()
        self._empty_at_load = set(survey.empty)
        return survey

    def load(
        self, parts: Mapping[str, Any], step: int, is_within_pass: bool, others: Callable[[], Mapping[str, Any]]
    ) -> None:
        """Restore the objects that exist, and keep the others for later.

        Args:
            parts: The checkpoint's parts, by name.
            is_within_pass: Whether it was saved in the middle of a pass over a loader.
            others: Returns the script's objects that a checkpoint holds by their type, which the caller restores.
        """
        survey = self.begin()
        self._pending = _entries_for(self.setup.link.rank, parts)
        self._loaded_step = step
        self._frames = list(script_frames())
        self._is_new_pass = True

        existing = others()
        first = parts[COMMON_PART]
        self._others = others
        self._missing_others = first["others"].keys() - existing.keys() - set(first.get("also_objects", ()))

        # The script may adjust the learning rate after loading, so whatever sets that is restored only once.
        once = set(map(id, existing.values()))
        self._for_pass = dict(self._pending) if is_within_pass else {}
        for name, variable in survey.objects.items():
            if id(variable.value) in once or _has_optimizer(variable.value):
                self._for_pass.pop(name, None)

        self._fill_empty(survey)
        self._restore_existing(survey)

    def _fill_empty(self, survey: Survey) -> None:
        """Put each saved list or dict of tensors into its variable, if that is None or an empty one of its kind."""
        for name in self._pending.keys() & survey.empty.keys():
            variable = survey.empty[name]
            entry = self._pending[name]
            is_of_kind = variable.value is None or _kind_of(variable.value) == entry["kind"]
            if is_of_kind and "container" in entry.get("state", ()):
                filled = survey.codec.rebuilt(variable.value, entry["state"])
                variable.assign(filled)
                survey.objects[name] = variable._replace(value=filled)
                self._observe(name, survey.objects[name], survey.codec, begins_pass=False)

    def _restore_late(self) -> None:
        """Restore what the script has created since ``run.load()``, unless it has done so for the next epoch."""
        if not self._is_resuming:
            return
        survey = self._survey(begins_pass=True)
        for name in self._pending.keys() & survey.objects.keys():
            entry = self._pending[name]
            history = self._histories[name]
            has_new_seed = is_generator(survey.objects[name].value) and entry["born"] != history.born
            if (entry["is_rebuilt"] or has_new_seed) and name not in self._for_pass:
                history.is_rebuilt = True
                del self._pending[name]
        self._restore_existing(survey)

    def _restore_existing(self, survey: Survey) -> None:
        for name in sorted(self._pending.keys() & survey.objects.keys()):
            variable = survey.objects[name]
            entry = self._pending.pop(name)
            if entry["kind"] != _kind_of(variable.value):  # the script was edited
                continue
            if "problem" in entry:
                self._lose(name, entry["problem"], SAVE_YOURSELF)
                continue
            try:
                survey.codec.restore(variable.value, entry["state"])
            except Exception as error:
                why = error.message if isinstance(error, CheckpointError) else one_line(error)
                self._lose(name, why, "Create it as the saved run did")
                continue
            for owner, numbers in zip(_owners_of(variable), entry["numbers"], strict=False):
                for key, number in numbers.items():
                    setattr(owner, key, number)
            history = self._histories[name]
            history.latest = _reference(_identity_of(variable.value))  # loading may have replaced its tensors
            history.is_restored = True
            history.is_rebuilt = entry["is_rebuilt"]
            history.at_stream = entry["at_stream"]

    def _check_pending(self, survey: Survey, is_final: bool = False) -> None:
        """Stop if training has created an object anew that it would have kept updating without the resume.

        Unless ``is_final``, an object that has not shown that yet is examined again later.
        """
        for name in sorted(self._missing_others and self._missing_others & self._others().keys()):
            self._missing_others.remove(name)
            self._lose(name, CREATED_LATER, CREATE_EARLIER)
        for name in sorted(self._pending.keys() & survey.objects.keys()):
            entry = self._pending[name]
            is_kept = entry["kind"] == _kind_of(survey.objects[name].value) and not entry["is_replaced"]
            if entry["kind"] in ("dict", "list") and not entry["was_empty"]:
                is_kept = False  # each step may build a new list of the same tensors, such as the gradients
            outlives_epoch = entry["has_lasted"] or _is_within(name, self._empty_at_load or ())
            is_needed = is_kept and outlives_epoch and (entry["is_updated"] or self._is_updated(name, survey))
            if is_needed:
                self._lose(name, CREATED_LATER, CREATE_EARLIER)
            elif is_final and is_kept and (entry["was_empty"] or entry["is_updated"]):
                self._warn(name, CREATED_LATER, CREATE_EARLIER)
            if is_needed or is_final:
                del self._pending[name]

    def check_at_end(self) -> None:
        """Warn of the objects that a script has created after ``run.load()``, if it has ended without training."""
        if self._is_resuming:
            for name in self._pending.keys() & self._survey(frames=self._frames).objects.keys():
                self._warn(name, "the script has created it after run.load(), and has not trained", CREATE_EARLIER)

    def _lose(self, name: str, why: str, remedy: str) -> None:
        """Raise CheckpointError for an object that cannot be restored, unless the run accepts that."""
        if not self.setup.recorder.config.accept_lost_state:
            raise CheckpointError(
                f"Cannot restore {name} from the checkpoint: {why.rstrip('.')}. Training has changed it, so the run "
                f"would not continue where it stopped. {remedy}, or pass --accept-lost-state to continue without its "
                "state."
            )
        self._warn(name, why, remedy)

    def _warn(self, name: str, why: str, remedy: str) -> None:
        text = f"The resume has not restored {name}: {why.rstrip('.')}. {remedy}."
        self.setup.recorder.warn(text, on_any_rank=True)


def _entries_for(rank: int, parts: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the saved objects of ``rank``. A new worker gets those of rank 0, but no generator that was only its."""
    first = parts[COMMON_PART].get("objects", {})
    if part_of(rank) in parts:
        own: dict[str, Any] = parts[part_of(rank)].get("objects", {})
        shared = [name for name, each in own.items() if each.get("state", {}) is None]
        return own | {name: own[name] | {"state": first[name]["state"]} for name in shared}
    others = [part.get("objects", {}) for name, part in parts.items() if name != COMMON_PART]
    differing = {
        name for objects in others for name, each in objects.items() if "generator" in (each.get("state") or ())
    }
    return {name: each for name, each in first.items() if name not in differing}


def _is_empty(value: Any) -> bool:
    return value is None or (isinstance(value, dict | list) and not len(value))


def _is_within(name: str, variables: Collection[str]) -> bool:
    """Return True if ``name`` is one of ``variables``, or a part of one."""
    keys = name.split(".")
    return any(".".join(keys[: end + 1]) in variables for end in range(len(keys)))


def _kind_of(value: Any) -> str:
    return "dict" if isinstance(value, dict) else class_name(value)


def _has_shards(value: Any, codec: ObjectCodec) -> bool:
    return any(map(is_sharded, codec.contents(value)[0]))


def _owners_of(variable: Variable) -> list[Any]:
    """Return the objects whose numbers belong to a copy of the weights: the module itself, and a small wrapper.

    An object that holds an optimizer runs the training, and its numbers are the script's to save.
    """
    if not isinstance(variable.value, nn.Module | dict | list):
        return []
    return [variable.value] if _has_optimizer(variable.holder) else [variable.value, variable.holder]


def _has_optimizer(value: Any) -> bool:
    return any(issubclass(type(each), Optimizer) for each in (value, *inspectable_children(value).values()))


def _identity_of(value: Any) -> Any:
    """Return what stays the same object as long as ``value`` does. A list or dict cannot be referenced weakly."""
    return next(iter(children_of(value).values())) if isinstance(value, dict | list) else value


def _reference(value: Any) -> Callable[[], Any]:
    """Return a function that returns ``value``, without keeping a large object alive."""
    if not is_generator(value):
        with contextlib.suppress(TypeError):
            return weakref.ref(value)
    return lambda: value
