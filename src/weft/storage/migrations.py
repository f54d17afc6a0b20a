"""Turns what earlier releases stored into today's form when it is read. No file is rewritten.

A run continues with today's behavior. If it has not trained with all of it yet, its ``Config.upgrades`` name what is
new, and its next resume reports those that affect it.

Formats that are too large or impossible to convert have their own readers instead: checkpoints in ``PartReader``,
--recover folders in scripts/ddp/recovery/checkpoints.py, and a site's reply in sites/reply_digests.py. Privacy ledgers
have had only one format, and no migration may touch them.
"""

from __future__ import annotations

import ast
import contextlib
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from weft.config import MARKED, Config
from weft.storage.bounded_json import decode_json
from weft.utils.known_secrets import hide_known
from weft.utils.redaction import without_secrets
from weft.utils.run_origin import Origin
from weft.utils.safe_text import hide_passwords

#: Format 1 of config.json had a flag for each change of behavior, which was off or missing if the run began before
#: that change. Each maps to its entry in ``Config.upgrades``, or to "" if a resume does not differ beyond rounding.
FLAGS = {
    "keys_examples": "loading",
    "computes_order": "order",
    "casts_under_autocast": "dtypes",
    "reduces_chunks": "chunks",
    "casts_grouped_products": "witness",  # the last flag that changed a loss, and as new as the witness's format
    "gathers_bf16": "",
    "spreads_tables": "",
    "counts_rows": "",  # a run keeps its number of micro-batches
    "task_hooks": "",  # the run's plan shows which hooks it has called
    "groups_lengths": "",
}
PIPELINE_SENTENCE = re.compile(
    r"(?P<layout>[^,]+), (?P<num_items>\d+) parts, (?P<microbatches>\d+) micro-batches(?P<is_by_size> by size)?, "
    r"(?P<has_whole_backward>whole backward passes, )?schedule=(?P<schedule>[^,]+), "
    r"stages_per_worker=(?P<stages_per_worker>\d+), chunks=(?P<chunks>\d+)"
)


def read_config(data: bytes) -> Config:
    """Decode a config.json of any release. Raise ``msgspec.MsgspecError`` if it is invalid."""
    stored = decode_json(data, dict[str, Any])
    if "format" not in stored:
        _upgrade_config(stored)
    return msgspec.convert(stored, Config)


def _upgrade_config(stored: dict[str, Any]) -> None:
    upgrades = ["hooks", "weights"]
    if "task_hooks" not in stored:  # the release that added this flag also began to call set_epoch
        upgrades.append("epochs")
    for flag, upgrade in FLAGS.items():
        if not stored.pop(flag, False) and upgrade:
            upgrades.append(upgrade)

    # The next preflight records these two findings. A False may also mean that none has looked.
    if stored.get("gradient_order", "") == "":
        stored["gradient_order"] = None
        upgrades.append("buckets")
    if not stored.get("fixes_validation_batches"):
        stored["fixes_validation_batches"] = None
        upgrades.append("validation")

    auto = stored.get("auto")
    if isinstance(auto, dict) and not auto.pop("may_switch", False):
        upgrades.append("switching")
        if auto.get("workers") != stored.get("workers") and isinstance(auto.get("hosts"), list):
            auto["idle"] = auto.get("idle") or list(range(1, len(auto["hosts"])))  # it always used the first host

    _upgrade_pipeline(stored)
    stored["accepts_differences"] = True
    stored["upgrades"] = upgrades


def _upgrade_pipeline(stored: dict[str, Any]) -> None:
    match stored:
        case {"measured": {"pipeline": {"of": str(sentence)} as choice}}:
            choice["key"] = _pipeline_key(sentence)
            del choice["of"]

    # Without a grain, the default number of micro-batches did not depend on any size. It affects dropout and BatchNorm,
    # so it is marked as a choice that the run keeps.
    if not stored.get("grain_bytes"):
        stored.pop("grain_bytes", None)
        match stored:
            case {"measured": {"pipeline": {"key": dict(key)}}, "pattern_options": dict(options)}:
                key["is_by_size"] = not options.get("microbatches")


def _pipeline_key(sentence: str) -> dict[str, Any] | None:
    """Return the fields of a ``PipelineKey``, or None if the pipeline must be chosen again."""
    found = PIPELINE_SENTENCE.fullmatch(sentence)
    if found is None:
        return None
    numbers = {name: int(found[name]) for name in ("num_items", "microbatches", "stages_per_worker", "chunks")}
    switches = {name: bool(found[name]) for name in ("is_by_size", "has_whole_backward")}
    return found.groupdict() | numbers | switches


def read_origin(data: bytes) -> Origin:
    """Decode an origin.json of any release, whose command may include the flags and secrets."""
    origin = decode_json(data, Origin)
    command = {name: value for name, value in origin.command.items() if name not in FLAGS}
    for name in command.keys() & {"task options", "pattern_options", "arguments"}:
        command[name] = _without_secrets(command[name])
    if "arguments" in command:  # a positional one has no name that marks it
        command["arguments"] = hide_known(command["arguments"])
    return msgspec.structs.replace(origin, command=command)


def _without_secrets(text: str) -> str:
    """Return the ``repr`` of some options as a command has it today."""
    try:
        options = ast.literal_eval(re.sub(r"PosixPath\(('[^']*')\)", r"\1", text))
    except (SyntaxError, ValueError, TypeError, RecursionError, MemoryError):  # they include other objects
        return hide_passwords(text)
    hidden = without_secrets(options)
    return text if hidden == options else repr(hidden)


def upgrade_common_part(common: dict[str, Any], meta: Mapping[str, Any], own_part: Mapping[str, Any]) -> None:
    """Upgrade the common part of a loaded checkpoint in place, for the worker that has saved ``own_part``."""
    _upgrade_attributes(common, own_part)
    position = meta.get("sampler") or {}
    state = common.get("stream")
    is_undivided_stream = "stream" in position and "shards" not in position
    if is_undivided_stream and not (isinstance(state, dict) and MARKED in state):
        common["stream"] = {MARKED: (state, None)}


def _upgrade_attributes(common: dict[str, Any], own_part: Mapping[str, Any]) -> None:
    """Collect the attributes that earlier releases kept in a worker's own part, and in the task's state."""
    saved = own_part.get("attributes", common.get("attributes"))
    settings = (common.get("task_state") or {}).get("settings", {})
    if saved is None and not settings:
        return
    attributes = common["attributes"] = dict(saved or {})
    flags = {}
    if (frozen := attributes.pop("frozen parameters", None)) is not None:
        flags = {name: True for group in common["optimizer"]["param_groups"] for name in group["params"]}
        flags |= dict.fromkeys(frozen, False)
    for path, value in settings.items():
        root, _, key = path.rpartition(".")
        if key == "requires_grad":
            flags[root.removeprefix("model.")] = value
        else:
            attributes[root] = [*attributes.get(root, ()), [key, ["plain", value]]]
    if flags:
        attributes["requires_grad"] = list(flags.items())


# What a resume reports


class Traits(NamedTuple):
    """What a resumed run does today, which decides the upgrades that affect it.

    Attributes:
        new_hooks: The hooks that it calls, but did not call when it last trained.
        calls_set_epoch: It calls that method of a map-style training set.
        loads_randomly: Its datasets or its ``collate`` use the global generators, and Weft seeds them by example.
        validates_randomly: That includes its validation batches.
        computes_order: Its training set is too large for a stored order.
        changes_dtypes: A parameter has another dtype than in its checkpoint.
        fixes_validation_batches: Its loss compares examples.
        weights_labels: It divides its training batches, and weights the parts by their labels.
        weights_validation: Its validation loss is not a mean over examples, and Weft has found its weights.
        may_overlap: Its workers may send buckets of gradients during the backward pass.
        best_step: The step of its best checkpoint, or 0.
    """

    new_hooks: Collection[str] = ()
    calls_set_epoch: bool = False
    loads_randomly: bool = False
    validates_randomly: bool = False
    computes_order: bool = False
    changes_dtypes: bool = False
    fixes_validation_batches: bool = False
    weights_labels: bool = False
    weights_validation: bool = False
    may_overlap: bool = False
    best_step: int = 0


def earlier_hooks(plan_file: Path) -> list[str]:
    """Return the hooks with which a run last trained. Earlier releases left some methods with their names uncalled."""
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        match decode_json(plan_file.read_bytes()):
            case {"choices": {"hooks": str(hooks)}}:
                return hooks.split(", ")
    return []


def notices(config: Config, traits: Traits) -> dict[str, str]:
    """Describe each of ``config.upgrades`` that makes the run train differently beyond rounding, by name.

    The entry "scores" is for any upgrade after which the validation scores are of another kind.
    """
    codecs = _codecs(config)
    quantizes = bool(codecs & {"int8", "qsgd", "sign"}) and config.pattern not in ("gossip", "ps", "federated")
    changes = {
        "hooks": (
            bool(traits.new_hooks),
            f"It now uses {', '.join(traits.new_hooks)}. If a method is not meant as Weft's hook, rename it.",
        ),
        "weights": (
            traits.weights_labels,
            "The parts of each batch now count by their labels instead of their examples, as in a single process.",
        ),
        "epochs": (traits.calls_set_epoch, "It now calls its training set's set_epoch, which may change the examples."),
        "loading": (
            traits.loads_randomly,
            "Its augmentations now get other random numbers, which depend only on the epoch and the example.",
        ),
        "order": (
            traits.computes_order,
            "Its examples now come in another order, so the rest of this epoch repeats some and skips others. A random "
            "partition also gives each worker other examples.",
        ),
        "dtypes": (
            traits.changes_dtypes,
            "Under autocast, its weights now keep the dtypes that model() gives them, which may round their saved "
            "values. The checkpoint from before this change stays.",
        ),
        "chunks": (
            quantizes and config.workers > 2,
            "Each worker now compresses one chunk of the sum again, which sends fewer bytes with another error.",
        ),
        "buckets": (
            bool(codecs) and config.pattern == "allreduce" and config.workers > 1 and traits.may_overlap,
            "Its gradients are now compressed in other buckets, which changes the error of the compression.",
        ),
        "switching": (
            config.available_workers > 1 and config.restarts != 0,
            "--pattern auto may now switch its layout during training, which changes random numbers such as dropout's.",
        ),
    }
    found = {name: text for name, (applies, text) in changes.items() if applies and name in config.upgrades}

    if traits.fixes_validation_batches and "validation" in config.upgrades:
        found["scores"] = _scores_notice("Its loss compares examples, and is now validated on whole batches", traits)
    elif traits.weights_validation and "weights" in config.upgrades:
        found["scores"] = _scores_notice("Its validation loss now weights each batch as the loss itself does", traits)
    elif traits.validates_randomly and "loading" in config.upgrades:
        found["scores"] = _scores_notice("Its validation batches now get other random numbers", traits)
    return {name: f"This run last trained with an earlier version of Weft. {text}" for name, text in found.items()}


def _scores_notice(change: str, traits: Traits) -> str:
    best = f", and the earlier best checkpoint, of step {traits.best_step}, stays" if traits.best_step else ""
    return (
        f"{change}, so earlier scores are not comparable. Any --keep-best, --stop-early or plateau schedule starts "
        f"again{best}."
    )


def mixed_scores_warnings(folder: Path) -> list[str]:
    """Return a warning if only some of the runs in the folder of a study or a comparison validate on whole batches."""
    configs = []
    for file in folder.glob("*/config.json"):
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            configs.append(read_config(file.read_bytes()))
    has_old = any({"witness", "validation"} <= set(config.upgrades) for config in configs)  # from before 0.8.0
    if not (has_old and any(config.fixes_validation_batches for config in configs)):
        return []
    return [
        "An earlier version of Weft has validated some of these trials on other batches. The loss compares examples, "
        "so their scores are not comparable with the newer ones. Start again in a new folder. (see docs/metrics.md)"
    ]


def _codecs(config: Config) -> set[str]:
    """Return the names of the codecs in the run's options, in those of its islands, and in Weft's choice."""
    options = config.pattern_options
    island = options["within"] if isinstance(options.get("within"), dict) else {}
    specs = [options.get("compress"), island.get("compress"), config.measured and config.measured.compress]
    return {str(spec).partition(":")[0] for spec in specs if spec} - {"none", "auto"}


# The identities of built-in tasks

#: What Weft 0.1.0 stored in place of an identity, from the commits in which the task behaved as it does now. These are
#: digests of the task's class or module in a comparison or study, of a run's source, and of a site's task file.
RELEASED_DIGESTS = {
    "Digits 6c51b8ac607658922947c3c79cf8700b": (
        "cc3b0ace20859994",  # class, 2c62a82
        "0476c7f1c076e8aa",  # class, b8def97d, 24115124
        "52685f4cfd39c084",  # module, 2c62a82
        "9c809c612cf6b1af",  # module, b8def97d
        "5d65be8c6f825d11",  # module, 24115124
        "e19e85eb518fae26",  # run, 24115124
        "Digits 56d8f50e60947a6d3d49b7354c16e769",  # site, b8def97d
    ),
    "DigitsMLP 6c51b8ac607658922947c3c79cf8700b": (
        "a9a230c2aefc2575",  # class, 2c62a82
        "6f5e7b084bae56a4",  # class, b8def97d, 24115124
        "52685f4cfd39c084",  # module, 2c62a82
        "9c809c612cf6b1af",  # module, b8def97d
        "5d65be8c6f825d11",  # module, 24115124
        "e19e85eb518fae26",  # run, 24115124
        "DigitsMLP 56d8f50e60947a6d3d49b7354c16e769",  # site, b8def97d
    ),
    "CodeLM 190fb4ff7ccd6524125848355eb74ae1": (
        "026cbe1b83dc23f9",  # class, 2c62a82
        "e7b9e3e8051a53d0",  # class, b8def97d, 24115124
        "a213dafcdb448511",  # module, 2c62a82
        "52a0468ab7412ee3",  # module, b8def97d, 24115124
        "9f79426adf53eb61",  # run, 24115124
    ),
    "Field d17a5024d45afed5f4fbc87382d83d62": (
        "25010e9cd1fe6ae5",  # class, 2c62a82
        "73bb18520a9fb024",  # class, b8def97d, 24115124
        "5dda9902e8a0c2c7",  # module, 2c62a82
        "6a5ad3571954c8ec",  # module, b8def97d
        "a219529da798a192",  # module, 24115124
        "060e95fbd425e81e",  # run, 24115124
        "Field b38cb48a6ca76dfd6580b81c431dff0a",  # site, b8def97d
    ),
    "Fraud a68b68c1d575ea17362665d0696d8ba9": (
        "f380e460f167b0f0",  # class, 2c62a82
        "228bd4b8361164a3",  # class, b8def97d, 24115124
        "d22d0ade8ae76f2d",  # module, 2c62a82
        "be245df2ec30d739",  # module, b8def97d, 24115124
        "743b0ecdaa413c2d",  # run, 24115124
    ),
    "Diabetes 526a9730899e96ac9e8488223597021f": (
        "8e38deadd034b257",  # class, 2c62a82
        "075130735361d43f",  # class, b8def97d, 24115124
        "cb89c0d1a13b1545",  # module, 2c62a82
        "f1c820a22170df22",  # module, b8def97d
        "c4d623473b543fda",  # module, 24115124
        "da32f2947a3094f3",  # run, 24115124
        "Diabetes 149d5c4a70cb8e5ce1127ceb697c239b",  # site, b8def97d
    ),
    "Hospitals 7e34d395eda78ef16ff7153ab9711df9": (
        "9ce90992dc1a4f55",  # class, 2c62a82
        "e6febbf57a09acdb",  # class, b8def97d, 24115124
        "43a189b2aa92d3c0",  # module, 2c62a82
        "1403a18ae7a1a9dc",  # module, b8def97d
        "9f0129e269033ed5",  # module, 24115124
        "3168ec82c07e0e81",  # run, 24115124
        "Hospitals 5567d13eadba6dca0d12d4a7a88f068b",  # site, b8def97d
    ),
    "Keyboard fbacde9f8f35a6fb9769a0ff51779bf3": (
        "3c71660c810c3df7",  # class, 2c62a82
        "4abfcfa184a4bc74",  # class, b8def97d, 24115124
        "5ea20a8e41744201",  # module, 2c62a82
        "a57b6c51fa1e8a7e",  # module, b8def97d, 24115124
        "350742fe5200ad9b",  # run, 24115124
    ),
    "Synthetic 518d9851a0401745dfaac5893787db79": (
        "5ce78b92b06374da",  # class, 2c62a82
        "5f5d991b262392c6",  # class, b8def97d, 24115124
        "85d85347e1b2b1f5",  # module, 2c62a82
        "77ebb1ae9c390de7",  # module, b8def97d, 24115124
        "b750a5dc5638378d",  # run, 24115124
    ),
    "Series c4ce26406c06a14216cf3d2a1e081f42": (
        "d4d1f2039595cc2a",  # class, 2c62a82
        "039cebf38050206c",  # class, b8def97d, 24115124
        "af5ae73e3a6df786",  # module, 2c62a82
        "d4b3731fbc998a0b",  # module, b8def97d, 24115124
        "071f386807001de2",  # run, 24115124
    ),
    "WordVec 56f8a495c3687479d4c23c09ed0c693f": (
        "810afc4bcf6d0eab",  # class, 2c62a82
        "e7095d648bf8fc43",  # class, b8def97d, 24115124
        "4f15e5a60bd00bcc",  # module, 2c62a82
        "9d822f49f9c4636e",  # module, b8def97d, 24115124
        "5bc8e18ec9ab5e36",  # run, 24115124
    ),
    "Recommend 3f7438ea04360a8caa261563c9dcf04d": (
        "83cd5224cd762b80",  # class, 2c62a82
        "2d6cea40cb04d9ea",  # class, b8def97d, 24115124
        "a3bbcd7454d6d8ac",  # module, 2c62a82
        "69dd627ecfe6de26",  # module, b8def97d, 24115124
        "76519df57961266c",  # run, 24115124
    ),
    "Text a74ea219da115e2749fc6fd5027e836f": (
        "6d97538d66cafa57",  # class, 2c62a82
        "dc1338cd2519c4c2",  # class, b8def97d, 24115124
        "494383371ee7ab6f",  # module, 2c62a82
        "5ecf3ac0d69673f7",  # module, b8def97d, 24115124
        "12cc55a0a2c37012",  # run, 24115124
    ),
}


def equivalent_digests(digest: str) -> tuple[str, ...]:
    """Return ``digest``, followed by the digests that earlier releases stored for the same task."""
    if digest not in RELEASED_DIGESTS:
        return (digest,)
    return (digest, *RELEASED_DIGESTS[digest], "")  # 0.1.0 stored "" for a task that was given by its short name
