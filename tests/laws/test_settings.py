"""No ignored settings: every run setting and pattern option takes effect, or is rejected before any worker starts.

A case trains with and without its setting, and names the effect that it expects. Effects are read from the parameters,
the traffic, the run's files and what the model records in the workers. The plan and the config are never evidence.
The soak tier checks that a repeated run without the setting does not show the effect, so that each case can fail.
"""

from __future__ import annotations

import dataclasses
import json
import typing
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.patterns.experts import Mixture
from tests.support.patterns.joining import events_of
from tests.support.patterns.parameter_server import ConstantPositive
from tests.support.patterns.sequences import Sequences
from tests.support.patterns.split import ShortSequences
from tests.support.ports import free_port
from tests.support.probed_runs import Probed, ProbedProcess, ProbedWeights, Run, probed_run, record
from tests.support.reference import Regression, distance

import weft
from weft.comm.tls import make_key
from weft.config import Config
from weft.engine.pattern import Pattern
from weft.errors import ConfigError, MemberFailed
from weft.events import Event
from weft.patterns.registry import PATTERNS
from weft.report.exporters import SilentObserver
from weft.settings.options import parse_assignments
from weft.testing import delay, raise_error, slow

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("split_finely")]

BASE: dict[str, Any] = {"workers": 2, "steps": 6, "batch": 24}
#: The options that each pattern gets in all of its cases. A measured pipeline schedule could differ between runs.
BASE_OPTIONS = {
    "localsgd": "every=3",
    "pipeline": "schedule=1f1b",
    "federated": "clients=6 stack=off",
}
PROCESSES: dict[str, Any] = {"cluster": "local"}
#: Fields of ``Config`` that users do not set, or that have their own table.
NOT_SETTINGS = {
    "defaulted",
    "fitted",
    "unset",
    "task_settings",
    "task",
    "pattern",
    "pattern_options",
    "measured",
    "skipped_steps",
    "pinned_options",
    "sampling",
    "grain_bytes",
    "gradient_order",
    "auto",
    "format",
    "accepts_differences",
    "upgrades",
    "fixes_validation_batches",
}

# -- effects

#: Takes the run without the setting and the run with it.
Effect = Callable[[Run, Run], bool]
Measure = Callable[[Run], Any]


def changes(measure: Measure) -> Effect:
    return lambda before, after: measure(after) != measure(before)


def becomes(measure: Measure, value: Any = True) -> Effect:
    return lambda before, after: measure(before) != value and measure(after) == value


def grows(measure: Measure, factor: float = 1.2) -> Effect:
    return lambda before, after: measure(after) > factor * measure(before)


def shrinks(measure: Measure, factor: float = 1.2) -> Effect:
    return lambda before, after: factor * measure(after) < measure(before)


def both(first: Effect, second: Effect) -> Effect:
    return lambda before, after: first(before, after) and second(before, after)


def new_parameters(before: Run, after: Run) -> bool:
    """Return True if the parameters differ by more than another order of summation would explain."""
    return distance(after.parameters, before.parameters) > 1e-6


def total(key: str) -> Measure:
    return lambda run: sum(tick[key] for tick in run.values("ticks"))


def steps_of(kind: str) -> Measure:
    return lambda run: sorted({event.step for event in run.events if event.kind == kind})


def has_event(kind: str) -> Measure:
    return lambda run: bool(run.values(kind))


def has_files(glob: str) -> Measure:
    return lambda run: any(run.folder.glob(glob))


def in_forward(key: str) -> Measure:
    return lambda run: run.recorded("forward", key)


def in_rounds(key: str) -> Measure:
    return lambda run: run.values("rounds")[-1][key]


def steps(run: Run) -> int:
    return run.result.steps


def has_failed(run: Run) -> bool:
    return isinstance(run.error, MemberFailed)


def norm(run: Run) -> float:
    return float(torch.cat([tensor.flatten() for tensor in run.parameters.values()]).norm())


def dtypes(run: Run) -> set[torch.dtype]:
    return {tensor.dtype for tensor in run.parameters.values()}


def checkpoints(run: Run) -> int:
    return len(list((run.run_dir / "checkpoints").iterdir()))


def largest_forward(run: Run) -> int:
    return max(run.recorded("forward", "examples"))


def model_calls(run: Run) -> int:
    return sum(each["kind"] == "model" for each in run.records)


def block_calls(run: Run) -> int:
    return sum(each["kind"] == "call" for each in run.records)


def has_compiled_block(run: Run) -> bool:
    return any(run.recorded("call", "is_compiled"))


def state_devices(run: Run) -> set[str]:
    return run.recorded("state", "device")


def processes(run: Run) -> int:
    return len(run.recorded("forward", "pid"))


def processes_before_training(run: Run) -> int:
    return len({each["pid"] for each in run.before_plan})


def first_block_order(run: Run) -> str:
    """Return the first block's forward and backward passes in order, as in "ffbb"."""
    return "".join(each["kind"][0] for each in run.records if each.get("block") == 0)


def layout(run: Run) -> tuple[int, bool, int]:
    """Return the local batch size, whether the model's weights are split, and the number of processes per block."""
    first_block = {each["pid"] for each in run.records if each.get("block") == 0}
    return largest_forward(run), run.recorded("model", "last_weight") == {"DTensor"}, len(first_block)


def first_block_ranks(run: Run) -> set[int]:
    first_block = {each["pid"] for each in run.records if each.get("block") == 0}
    return {each["rank"] for each in run.records if each["kind"] == "rank" and each["pid"] in first_block}


def servers(run: Run) -> int:
    return len({event.member for event in run.events if event.kind == "ticks" and event.role == "server"})


def has_lost_a_server(run: Run) -> bool:
    return any(view["gone"] for view in run.values("view"))


def has_stale_gradients(run: Run) -> bool:
    return any(int(age) > 0 for tick in run.values("ticks") for age in tick.get("staleness", ()))


def has_background_all_reduce(run: Run) -> bool:
    spans = json.loads((run.run_dir / "trace.json").read_text())["traceEvents"]
    return len({span["tid"] for span in spans if span["name"] == "all_reduce"}) > 1


def shared_memory(run: Run) -> int:
    return max(run.recorded("shared memory", "nbytes"))


def personal_metrics(run: Run) -> Any:
    return run.values("clients")[-1].get("personal")


bytes_sent = total("bytes_sent")
messages = total("messages")
#: The codec must shrink what is sent, and the update must be made from the decoded values.
compresses = both(shrinks(bytes_sent), new_parameters)
in_bfloat16 = both(becomes(in_forward("dtype"), {"torch.bfloat16"}), new_parameters)

# -- cases


@dataclasses.dataclass(frozen=True)
class Case:
    """A setting and its expected effect.

    Attributes:
        change: Pattern options as on the command line, or run settings as a dict. The first one is under test.
        given: Pattern options of both runs.
        settings: Run settings of both runs.
    """

    pattern: str
    change: str | dict[str, Any]
    effect: Effect
    given: str
    task: Callable[[], weft.Task]
    settings: dict[str, Any]

    @property
    def name(self) -> str:
        return self.change.partition("=")[0] if isinstance(self.change, str) else next(iter(self.change))

    def arguments(self, folder: Path | None = None) -> dict[str, Any]:
        """Return the arguments of ``weft.run``. With ``folder``, they include the change, which may write there."""
        options = parse_assignments(merged(BASE_OPTIONS.get(self.pattern, ""), self.given), "pattern")
        settings = self.settings
        if folder and isinstance(self.change, str):
            texts = merged(BASE_OPTIONS.get(self.pattern, ""), self.given, self.change.format(folder=folder))
            options = parse_assignments(texts, "pattern")
        elif folder:
            settings = settings | {name: resolve(value, folder) for name, value in self.change.items()}
        return settings | {"pattern": self.pattern, "pattern_options": options}


def merged(*options: str) -> list[str]:
    """Split command-line options. A later one replaces an earlier one of the same name."""
    return list({text.partition("=")[0]: text for text in " ".join(options).split()}.values())


def resolve(value: Any, folder: Path) -> Any:
    return value(folder) if callable(value) else value


def case(
    pattern: str,
    change: str | dict[str, Any],
    effect: Effect,
    given: str = "",
    task: Callable[[], weft.Task] = Probed,
    **settings: Any,
) -> Case:
    cluster = "local" if PATTERNS[pattern].capabilities.splits_model else "inprocess"
    return Case(pattern, change, effect, given, task, BASE | {"cluster": cluster} | settings)


class WithLengths(Probed):
    def example_length(self, example: Any) -> int:
        return 5


class ProbedRank(Probed):
    def loss(self, model: Any, batch: Any) -> torch.Tensor:
        if torch.distributed.is_initialized():
            record(self.log, kind="rank", rank=torch.distributed.get_rank())
        return super().loss(model, batch)


class ProbedState(Probed):
    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        self.stepped = torch.optim.Adam(params)
        return self.stepped

    def after_update(self, model: Any) -> None:
        for p in model.parameters():
            for tensor in (p, p.grad, self.stepped.state[p]["exp_avg"]):
                record(self.log, kind="state", device=tensor.device.type)


def step_cases(pattern: str, given: str = "", prefix: str = "") -> Iterator[Case]:
    """Yield the cases of the options that shape one worker's step."""
    yield case(pattern, f"{prefix}clip_norm=0.01", new_parameters, given)
    yield case(pattern, f"{prefix}autocast=bf16", in_bfloat16, given)
    yield case(pattern, f"{prefix}recompute=true", grows(block_calls), given)
    if pattern != "pipeline":
        yield case(pattern, f"{prefix}accumulate=2", shrinks(largest_forward), given)
    if pattern not in ("ps", "gossip"):
        yield case(pattern, f"{prefix}micro_tokens=10", becomes(largest_forward, 2), given, WithLengths)
        yield case(pattern, f"{prefix}compile=true", becomes(has_compiled_block), given)


def combine_cases(pattern: str, given: str = "") -> Iterator[Case]:
    row = partial(case, pattern, effect=new_parameters, task=Regression, workers=2 if pattern == "federated" else 6)
    yield row("combine=median", given=given)
    yield row("combine.rule=geometric", given=f"{given} combine=median")
    yield row("combine.f=2", given=f"{given} combine=trimmed combine.f=1")
    yield row("combine.nearest=true", given=f"{given} combine=trimmed combine.f=1")
    yield row("combine.chosen=3", given=f"{given} combine=krum combine.f=1")
    yield row("combine.radius=0.1", given=f"{given} combine=clip")


def outer_cases(pattern: str, given: str = "") -> Iterator[Case]:
    yield case(pattern, "outer=diloco", new_parameters, given)
    for change in ("outer.lr=0.3", "outer.momentum=0.2", "outer.nesterov=false"):
        yield case(pattern, change, new_parameters, f"{given} outer=diloco")


def pipeline_cases(pattern: str, given: str = "") -> Iterator[Case]:
    given += " schedule=1f1b microbatches=4"
    yield case(pattern, "schedule=gpipe", becomes(first_block_order, "ffffbbbb" * BASE["steps"]), given)
    yield case(pattern, "microbatches=2", becomes(largest_forward, 12), given)
    yield case(
        pattern,
        "stages_per_worker=3",
        grows(messages),
        f"{given} schedule=looped-bfs stages_per_worker=2",
        Sequences,
        steps=2,
    )
    yield case(pattern, "chunks=3", grows(messages), f"{given} schedule=gpipe", task=Sequences, steps=2)
    yield case(pattern, "trial=always", grows(processes_before_training), given)


def federated(change: str, effect: Effect, given: str = "", task: Any = Regression, **settings: Any) -> Case:
    """Return a case with several rounds, because some options act only from the second round on."""
    return case("federated", change, effect, f"rounds=4 {given}", task, steps=None, **settings)


#: One worker holds its local batch for so long that the others run ahead, if they may.
SLOW_WORKER: dict[str, Any] = PROCESSES | {"workers": 3, "faults": [delay(rank=1, seconds=0.1)]}
STALE = "staleness=2 correction=none"
SILOS = "devices=silos sample=3"
PRIVATE = "privacy=client privacy.epsilon=1 privacy.delta=0.01"
#: The gradients of this task do not depend on the parameters, so only a correction lets staleness change the result.
stale_case = partial(case, "ps", task=ConstantPositive, **SLOW_WORKER)
#: Noise dominates these models, and it differs in every run.
private = partial(case, "federated", task=partial(Probed, width=32), steps=1)
wide = partial(Probed, width=4096)
plain_sgd = partial(Regression, "plain")
gossip = partial(case, "gossip", workers=4)

# fmt: off
OPTION_CASES = [
    *step_cases("allreduce"),
    *combine_cases("allreduce"),
    case("allreduce", "compress=topk:0.1", compresses),
    case("allreduce", "shared_step=on", becomes(lambda run: run.recorded("weights", "is_shared"), {True}), "shared_step=off", ProbedWeights, **PROCESSES),
    case("allreduce", "overlap=on", becomes(has_background_all_reduce), "overlap=off", wide, link="tcp", trace=True, steps=2, **PROCESSES),

    *outer_cases("localsgd"),
    *step_cases("localsgd", prefix="within."),
    case("localsgd", "every=1", both(grows(bytes_sent), new_parameters)),
    case("localsgd", "start=3", both(grows(bytes_sent), new_parameters)),
    case("localsgd", "island=2", both(grows(bytes_sent), new_parameters), workers=4),
    case("localsgd", "compress=topk:0.1", compresses),
    case("localsgd", "fragments=2", new_parameters),
    case("localsgd", "delay_steps=1", new_parameters),
    case("localsgd", "alpha=0.25", new_parameters, "delay_steps=1"),

    *step_cases("sharded"),
    case("sharded", "replicas=2", shrinks(bytes_sent)),
    case("sharded", "reshard=false", shrinks(bytes_sent)),
    case("sharded", "compress=topk:0.1", compresses, "replicas=2"),
    case("sharded", "experts=2", shrinks(bytes_sent), task=lambda: Mixture(num_experts=64)),
    case("sharded", "offload=true", becomes(state_devices, {"cpu"}), task=ProbedState, device="cuda"),

    *step_cases("tensor"),
    case("tensor", "sequence=true", grows(messages), task=ShortSequences, steps=2),

    *step_cases("pipeline"),
    *pipeline_cases("pipeline"),

    *step_cases("mesh", "sharded=2"),
    *pipeline_cases("mesh", "pipeline=2"),
    case("mesh", "data=2 sharded=1", becomes(layout, (12, False, 2)), "sharded=2"),
    case("mesh", "tensor=2 data=1", becomes(layout, (24, True, 2)), "data=2"),
    case("mesh", "pipeline=2 data=1 microbatches=1", becomes(layout, (24, False, 1)), "data=2"),
    case("mesh", "sharded=2 data=1", becomes(layout, (12, True, 2)), "data=2"),
    case("mesh", "outermost=pipeline", becomes(first_block_ranks, {0, 1}), "data=2 pipeline=2 schedule=1f1b", ProbedRank, workers=4),
    case("mesh", "reshard=false", shrinks(bytes_sent), "sharded=2"),
    case("mesh", "sequence=true", grows(messages), "tensor=2", ShortSequences, steps=2),
    case("mesh", "compress=topk:0.1", compresses, "data=2"),

    *step_cases("ps"),
    case("ps", "servers=2", becomes(servers, 2)),
    case("ps", "replicas=2", grows(bytes_sent), "servers=2"),
    case("ps", "detect_s=0.2", becomes(has_lost_a_server), "servers=2 replicas=2 detect_s=60", Regression, faults=[delay(rank=2, seconds=1.0, step=3)], **PROCESSES),
    case("ps", "num_shares=4", becomes(largest_forward, 6)),
    case("ps", "backup_workers=1", new_parameters),
    case("ps", "ahead=1", new_parameters, STALE, Regression, workers=1),
    case("ps", "compress=topk:0.1", compresses),
    case("ps", "compress_values=bf16", compresses),
    stale_case("staleness=2", becomes(has_stale_gradients), "correction=none"),
    stale_case("start=6", becomes(has_stale_gradients, False), STALE),
    stale_case("patience=1e6", becomes(has_stale_gradients, False), STALE),
    stale_case("correction=rate", new_parameters, STALE),
    stale_case("dc_lambda=100", new_parameters, f"{STALE} correction=dc dc_lambda=1e-20"),

    *combine_cases("federated"),
    federated("clients=7", becomes(lambda run: len(run.values("clients")[-1]["clients"]), 7)),
    federated("sample=3", both(shrinks(in_rounds("reported")), new_parameters)),
    federated("rounds=3", becomes(steps, 3)),
    federated("local_epochs=2", new_parameters),
    federated("local_steps=3", new_parameters),
    federated("weights=uniform", new_parameters, partition="power-law"),
    federated("prox=0.5", new_parameters),
    federated("control=true", new_parameters, task=plain_sgd),
    federated("dynamic=0.1", new_parameters, "weights=uniform", task=plain_sgd),
    federated("normalise=true", new_parameters, partition="power-law"),
    federated("buffer=2", new_parameters, SILOS),
    federated("stragglers=0.5", both(shrinks(in_rounds("reported")), new_parameters)),
    federated("partial=true", both(grows(in_rounds("reported")), new_parameters), "stragglers=0.5"),
    case("federated", "accumulate=2", shrinks(largest_forward)),
    case("federated", "recompute=true", grows(block_calls)),
    case("federated", "autocast=bf16", in_bfloat16),
    case("federated", "stack=on", shrinks(model_calls)),
    federated("compress=topk:0.1", both(shrinks(in_rounds("sent")), new_parameters), task=Probed),
    case("federated", "compress_values=bf16", both(shrinks(in_rounds("received")), new_parameters)),
    federated("server=adam", new_parameters),
    *(federated(f"server.{change}", new_parameters, "server=adam") for change in ("rule=adagrad", "lr=0.1", "momentum=0.1", "beta2=0.5", "tau=0.1")),
    federated("personal=head", new_parameters),
    federated("personal.rule=head", new_parameters, "personal=tune"),
    federated("personal.epochs=3", changes(personal_metrics), "personal=tune"),
    federated("personal.pull=2", changes(personal_metrics), "personal=ditto"),
    federated("devices=phones", new_parameters, "clients=30 sample=2"),
    federated("devices.example_s=1", grows(in_rounds("hours")), SILOS),
    federated("devices.mbit=0.001", grows(in_rounds("hours")), SILOS),
    federated("devices.spread=2", changes(in_rounds("hours")), SILOS),
    federated("devices.available=0.6", new_parameters, SILOS),
    federated("devices.leaves=0.5", new_parameters, SILOS),
    federated("devices.over=2", new_parameters, SILOS),
    federated("devices.deadline_s=36", new_parameters, f"{SILOS} devices.example_s=1"),
    federated("devices.trace={folder}/availability.csv", new_parameters, SILOS),
    private("privacy=client", grows(norm)),
    private("privacy.level=client", grows(norm)),
    private("privacy.epsilon=0.2", grows(norm), PRIVATE),
    private("privacy.delta=1e-9", grows(norm), PRIVATE),
    private("privacy.clip=5", grows(norm), PRIVATE),
    federated("secure=true", grows(in_rounds("sent"))),
    federated("secure.enabled=true", grows(in_rounds("sent"))),
    federated("secure.range=1e6", new_parameters, "secure=true"),
    federated("secure.threshold=6", new_parameters, "secure=true devices=silos devices.leaves=0.2"),

    *step_cases("gossip"),
    *combine_cases("gossip", "graph=complete"),
    *outer_cases("gossip", "every=2"),
    gossip("graph=complete", both(grows(bytes_sent), new_parameters)),
    gossip("rule=dpsgd", new_parameters),
    gossip("every=3", both(shrinks(bytes_sent), new_parameters)),
    gossip("compress=topk:0.1", compresses, "graph=ring"),
    gossip("pull=0.1", new_parameters, "graph=ring compress=topk:0.1"),
    gossip("drop=0.5", new_parameters),
    gossip("delay=1e6", grows(lambda run: run.result.metrics["simulated_s"], 100), "delay=100"),
]

FAILS_ONCE = [raise_error(rank=1, step=3)]


def recorded_port(folder: Path) -> int:
    port = free_port()
    (folder / "port").write_text(str(port))
    return port


def uses_the_port(run: Run) -> bool:
    path = run.folder.parent / "port"
    return path.exists() and int(path.read_text()) in run.recorded("socket", "port")


def training_cases(pattern: str, given: str = "") -> list[Case]:
    """Return the cases of the run settings that each pattern has to implement or reject."""
    scale = 2 if pattern == "federated" else 1  # a round of two clients uses the examples of two steps
    row = partial(case, pattern, given=given, steps=6 * scale)
    return [
        row({"steps": 7 * scale}, becomes(steps, 7)),
        row({"epochs": 2}, grows(steps), steps=None, epochs=1),
        row({"batch": 12}, new_parameters),
        row({"seed": 1}, new_parameters),
        row({"dtype": "float64"}, becomes(dtypes, {torch.float64})),
        row({"partition": "contiguous"}, new_parameters),
        row({"save_every": 3}, becomes(steps_of("saved"), [3, 6])),
        row({"eval_every": 3}, becomes(steps_of("eval"), [3, 6])),
        row({"keep": 1}, becomes(checkpoints, 1), save_every=3),
        row({"keep_best": "loss:max"}, becomes(checkpoints, 2), eval_every=3, save_every=3, keep=1),
        row({"stop_early": "loss:patience=1:min_delta=100"}, becomes(steps, 6), eval_every=3, steps=12 * scale),
        row({"attack": "sign_flip", "attackers": 1}, new_parameters),
        row({"trace": True}, becomes(has_files("run/trace.json"))),
        row({"check_equivalence": 2}, becomes(has_event("equivalence"))),
        row({"link": "tcp"}, shrinks(shared_memory), task=ProbedProcess, link="shm", **PROCESSES),
        row({"threads": 2}, becomes(in_forward("threads"), {2}), **PROCESSES),
        row({"collective": "ring"}, changes(messages), collective="tree", link="tcp", **PROCESSES),
    ]


allreduce = partial(case, "allreduce")
SETTING_CASES = [
    *training_cases("allreduce"),
    case("gossip", {"collective": "ring"}, changes(messages), collective="tree", link="tcp", **PROCESSES),
    allreduce({"workers": 3}, becomes(in_forward("examples"), {8})),
    allreduce({"cluster": "local"}, becomes(processes, 2)),
    allreduce({"port": recorded_port}, becomes(uses_the_port), task=ProbedProcess, link="tcp", **PROCESSES),
    allreduce({"balance": "auto"}, grows(largest_forward, 1), steps=24, faults=[slow(rank=1, factor=10)], **PROCESSES),
    allreduce({"attackers": 2}, new_parameters, attack="sign_flip", attackers=1, workers=5),
    allreduce({"checkpoint_copy": lambda folder: folder / "after" / "copy"}, becomes(has_files("copy/checkpoints/step-*"))),
    allreduce({"tensorboard": True}, becomes(has_files("run/tensorboard/*"))),
    allreduce({"track": "tensorboard"}, becomes(has_files("run/tensorboard/*"))),
    allreduce({"tolerance": 0.0}, becomes(has_event("finished"), False), check_equivalence=2),
    allreduce({"faults": FAILS_ONCE}, becomes(has_failed)),
    allreduce({"restarts": 1}, becomes(has_failed, False), faults=FAILS_ONCE),
    allreduce({"deadline_s": 0.1}, becomes(has_failed), faults=[delay(rank=1, seconds=6.0, step=6)], link="tcp", restarts=0, **PROCESSES),
    allreduce({"device": "cuda"}, becomes(in_forward("device"), {"cuda"}), device="cpu", **PROCESSES),
]

#: Options whose only valid value follows from other settings. Each row also has a part of the expected message.
REJECTED = [
    ("tensor", "degree=2", 4, "degree=2 leaves 2 of 4 workers unused"),
    ("pipeline", "stages=2", 4, "stages=2"),
    ("pipeline", "accumulate=2", 2, "Use -o microbatches=2"),
    ("mesh", "data=2 outermost=pipeline", 2, "outermost=pipeline requires a pipeline"),
    ("localsgd", "within=gossip", 2, "within=gossip is not supported"),
    ("localsgd", "within.compress=int8", 2, "within.compress=int8 is not supported"),
    ("localsgd", "within.combine=median", 2, "within.combine=median is not supported"),
    ("localsgd", "within.shared_step=on", 2, "within.shared_step=on is not supported"),
    ("localsgd", "within.overlap=on", 2, "within.overlap=on is not supported"),
    ("federated", "devices.kind=none devices.mbit=5", 2, "require a device type"),
]
# fmt: on

#: Settings that need several hosts, a client or bad data. Their tests cannot pass if they are ignored.
TESTED_ELSEWHERE = {
    "init_matching": ("laws/pretrained/test_fine_tuning.py", "test_init_matching_with_a_restart_and_a_resume"),
    "init_from": ("laws/resume/test_continuing.py", "test_every_pattern_supports_init_from_and_changed_options"),
    "skip_bad_steps": (
        "driver/supervision/test_replays.py",
        "test_bad_steps_are_named_and_then_skipped_as_in_a_plain_loop",
    ),
    "accept_lost_state": (
        "driver/test_repeated_commands.py",
        "test_a_repeated_command_may_add_the_flag_that_accepts_lost_state",
    ),
    "eval_batch": ("laws/memory/test_out_of_memory.py", "test_eval_batch_limits_every_validation_batch"),
    "reduction": (
        "laws/data_parallel/test_loss_weights.py",
        "test_an_earlier_run_with_a_sum_prints_the_command_that_continues_it",
    ),
    "loaders": ("laws/data/test_loaders.py", "test_two_workers_with_loaders_equal_a_plain_loop"),
    "hosts": ("clusters/hosts/test_hosts_faults.py", "test_a_run_survives_the_loss_of_a_host_and_its_disk"),
    "start_timeout_s": (
        "clusters/hosts/test_hosts_faults.py",
        "test_a_run_starts_without_a_late_host_and_grows_when_it_arrives",
    ),
    "env": (
        "clusters/hosts/test_agents_edge_cases.py",
        "test_hosts_get_the_code_and_variables_of_the_launcher_and_wait_while_it_is_suspended",
    ),
    "insecure": ("clusters/test_torchrun.py", "test_two_hosts_end_with_the_parameters_of_local"),
    "metrics_port": ("report/test_exporters.py", "test_prometheus_scrapes_a_running_job"),
}
JOIN_SETTINGS = {"min_workers", "max_workers", "join_at", "key"}

# -- tests


def option_names(options: type) -> Iterator[str]:
    """Yield the names of a pattern's options, including nested ones such as ``outer.lr``."""
    hints = typing.get_type_hints(options)
    for option in dataclasses.fields(options):
        yield option.name
        for kind in typing.get_args(hints[option.name]) or [hints[option.name]]:
            if kind is Pattern:  # only allreduce can be nested
                yield from (f"{option.name}.{each.name}" for each in dataclasses.fields(weft.AllReduce))
            elif dataclasses.is_dataclass(kind):
                yield from (f"{option.name}.{name}" for name in option_names(kind))


@pytest.mark.unit
@pytest.mark.parametrize("pattern", PATTERNS)
def test_every_pattern_option_has_a_case(pattern: str) -> None:
    covered = {each.name for each in OPTION_CASES if each.pattern == pattern}
    covered |= {option.partition("=")[0] for name, option, *_ in REJECTED if name == pattern}
    assert covered == set(option_names(PATTERNS[pattern]))


@pytest.mark.unit
def test_every_run_setting_has_a_case() -> None:
    covered = {each.name for each in SETTING_CASES} | TESTED_ELSEWHERE.keys() | JOIN_SETTINGS
    assert covered == set(Config.__struct_fields__) - NOT_SETTINGS


@pytest.mark.unit
def test_the_tests_in_other_files_exist() -> None:
    for file, name in TESTED_ELSEWHERE.values():
        assert f"\ndef {name}(" in (Path(__file__).parents[1] / file).read_text(), f"{file} has no {name}"


@pytest.fixture(scope="module")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Run]:
    """Return a function that trains without a case's setting. Cases with equal arguments share the run."""
    cache: dict[str, Run] = {}

    def train(case: Case, repetition: int = 0) -> Run:
        key = repr((case.task, case.arguments(), repetition))
        if key not in cache:
            cache[key] = probed_run(tmp_path_factory.mktemp("baseline") / "before", case.task(), **case.arguments())
        return cache[key]

    return train


def parameter_sets(cases: list[Case]) -> Iterator[Any]:
    for each in cases:
        marks = []
        if each.settings["cluster"] == "local" or each.name == "cluster":
            marks.append(pytest.mark.multiprocess)
        if "device" in each.settings:
            marks.append(pytest.mark.gpus(2))
        yield pytest.param(each, id=f"{each.pattern}-{each.name}", marks=marks)


def is_rejected(run: Run) -> bool:
    """Return True if the run ended with a ConfigError before any worker started."""
    return isinstance(run.error, ConfigError) and not run.values("started")


def train_with_setting(folder: Path, case: Case) -> Run:
    return probed_run(folder / "after", case.task(), **case.arguments(folder))


def assert_effect(case: Case, before: Run, after: Run) -> None:
    for run in (before, after):
        if isinstance(run.error, ConfigError):
            raise run.error
    has_effect = case.effect(before, after)
    assert has_effect, f"{case.name} lacks its effect. Errors without and with it: {before.error!r}, {after.error!r}."


@pytest.mark.parametrize("case", list(parameter_sets(OPTION_CASES)))
def test_a_pattern_option_takes_effect(tmp_path: Path, baseline: Any, case: Case) -> None:
    (tmp_path / "availability.csv").write_text("client,from,to\n0,0,24\n1,0,24\n2,0,24\n")  # for devices.trace
    assert_effect(case, baseline(case), train_with_setting(tmp_path, case))


@pytest.mark.parametrize("case", list(parameter_sets(SETTING_CASES)))
def test_a_run_setting_takes_effect(tmp_path: Path, baseline: Any, case: Case) -> None:
    assert_effect(case, baseline(case), train_with_setting(tmp_path, case))


#: These cases of mesh have the same layout, task and effect as those of sharded, tensor and pipeline.
REPEATED_BY_MESH = {"reshard", "sequence"} | {each.name for each in (*step_cases("mesh"), *pipeline_cases("mesh"))}
DISTINCT_CASES = [each for each in OPTION_CASES if each.pattern != "mesh" or each.name not in REPEATED_BY_MESH]


@pytest.mark.soak  # this checks the cases themselves, so run it after adding one
@pytest.mark.parametrize("case", list(parameter_sets(DISTINCT_CASES + SETTING_CASES)))
def test_a_case_fails_if_its_setting_is_ignored(baseline: Any, case: Case) -> None:
    with pytest.raises(AssertionError, match="lacks its effect"):
        assert_effect(case, baseline(case), baseline(case, repetition=1))


COMBINATION_OPTIONS = {"federated": "sample=2 local_steps=1"}
#: The model-parallel patterns leave these settings to shared code, so one of them stands for all three.
REPRESENTATIVES = {
    "steps": "pipeline",
    "epochs": "tensor",
    "keep": "sharded",
    "keep_best": "tensor",
    "stop_early": "pipeline",
    "threads": "sharded",
}
COMBINATIONS = [
    each
    for pattern in PATTERNS
    if pattern not in ("allreduce", "mesh")  # a mesh runs the code of its axes' patterns
    for each in training_cases(pattern, COMBINATION_OPTIONS.get(pattern, ""))
    if not (each.name == "partition" and pattern in ("tensor", "pipeline"))  # there is only one shard
    if pattern not in REPRESENTATIVES.values() or REPRESENTATIVES.get(each.name, pattern) == pattern
]


@pytest.mark.full
@pytest.mark.parametrize("case", list(parameter_sets(COMBINATIONS)))
def test_other_patterns_apply_or_reject_a_run_setting(tmp_path: Path, baseline: Any, case: Case) -> None:
    after = train_with_setting(tmp_path, case)
    if is_rejected(after):
        assert case.name in str(after.error).replace("-", "_")
    else:
        assert_effect(case, baseline(case), after)


@pytest.mark.multiprocess
@pytest.mark.parametrize(("pattern", "option", "workers", "message"), REJECTED)
def test_an_option_is_rejected_before_any_worker_starts(
    tmp_path: Path, pattern: str, option: str, workers: int, message: str
) -> None:
    options = parse_assignments(option.split(), "pattern")
    run = probed_run(tmp_path / "run", Probed(), pattern=pattern, pattern_options=options, workers=workers, steps=2)
    assert is_rejected(run)
    assert message in str(run.error)


@pytest.mark.full
@pytest.mark.multiprocess
def test_the_plan_says_that_a_model_parallel_group_has_a_single_shard() -> None:
    done = weft_command("explain", "digits", "-p", "pipeline", "-w", "2", "--partition", "contiguous", check=True)
    assert "--partition contiguous makes a single shard" in " ".join((done.stdout + done.stderr).split())


@pytest.mark.unit
@pytest.mark.parametrize("option", ["shared_step", "overlap"])
def test_an_attack_does_not_silently_turn_an_option_off(tmp_path: Path, option: str) -> None:
    settings = BASE | {"cluster": "inprocess", "attack": "sign_flip", "attackers": 1, "workers": 3}
    run = probed_run(tmp_path / "run", Regression(), pattern_options={option: "on"}, **settings)
    assert is_rejected(run)
    assert f"{option}=on is not supported with attack=sign_flip" in str(run.error)


class JoinsOnce(SilentObserver):
    """Joins the run at ``address`` as soon as it opens, and ends the run if joining fails."""

    def __init__(self, pool: ThreadPoolExecutor, address: str, key: str) -> None:
        self.join = partial(pool.submit, weft.join, address, task=Regression(), key=key)
        self.stay: Future[Any] | None = None

    def on_event(self, event: Event) -> None:
        if event.kind == "open":
            self.stay = self.join()

    def on_idle(self) -> None:
        if self.stay and self.stay.done():
            self.stay.result()


@pytest.mark.multiprocess
def test_the_settings_for_joining_take_effect(tmp_path: Path, thread_pool: ThreadPoolExecutor) -> None:
    """The run waits for a second worker, which connects to the given address and speaks TLS with the given key."""
    address = f"127.0.0.1:{free_port()}"
    key = tmp_path / "key"
    make_key(key)
    observer = JoinsOnce(thread_pool, address, str(key))
    settings = {"workers": 1, "min_workers": 2, "max_workers": 2, "join_at": address, "key": str(key)}
    weft.run(Regression(), "ps", **settings, steps=6, run_dir=tmp_path / "run", observer=observer)
    assert observer.stay.result(60).ended
    assert events_of(tmp_path / "run", "joined", "ticks")[0].kind == "joined"
