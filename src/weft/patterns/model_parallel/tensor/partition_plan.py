"""Chooses the layers to split for tensor parallelism, automatically or from the task's ``tensor_plan``.

Linear layers that feed each other are split in pairs, the first by columns and the second by rows. The computation
between them (MLP activations, attention heads) then stays local, and one all-reduce follows (Shoeybi et al. 2019, arXiv
1909.08053). Each pair is tested in a dry run. A mixture of experts is split by expert (see whole_experts.py). Other
large weights are split unpaired (see sharded_ops.py), and the rest is replicated.
"""

from __future__ import annotations

import fnmatch
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch import nn

from weft.engine.checks.trial_pass import trial_pass
from weft.engine.model.blocks import find_blocks, kind_of
from weft.engine.model.experts import enclosing_layers
from weft.engine.preflight.abridgement import Abridgement
from weft.errors import Incompatible, TaskError, WeftError
from weft.patterns.model_parallel.planning.facts import TensorFacts
from weft.patterns.model_parallel.tensor.dry_run import BufferLost, dry_run
from weft.patterns.model_parallel.tensor.dtensor_patches import as_another_rank
from weft.patterns.model_parallel.tensor.external_kernels import failed_kernel
from weft.patterns.model_parallel.tensor.parallelize import COLUMN, EMBEDDING, EXPERTS, HEAD, ROW, UNPAIRED
from weft.patterns.model_parallel.tensor.weight_trace import Weight, WeightTrace
from weft.task import Task
from weft.utils.tracebacks import one_line

# Outside a pair, a weight needs collectives of its own, so it is split only if it is large. Its share of the model
# includes its counterparts in the other blocks.
MIN_NUMEL = 1024
LARGE_NUMEL = 4_000_000
MIN_SHARE = 0.01
MIN_VOCABULARY_SHARE = 0.05

REPLICATE = "replicate"
STYLES = (COLUMN, ROW, EMBEDDING, HEAD, EXPERTS, UNPAIRED, REPLICATE)
#: The names that ``base_model_tp_plan`` uses in transformers.
ALIASES = {
    "colwise": COLUMN,
    "rowwise": ROW,
    "colwise_gather_output": UNPAIRED,
    "rowwise_split_input": ROW,
    "embedding_rowwise": EMBEDDING,
    "replicated_with_grad_allreduce": REPLICATE,
}


class SequenceParallelRequest(NamedTuple):
    """The inputs needed to add sequence parallelism to a tensor-parallel plan.

    Attributes:
        blocks: The names of the blocks in which activations are sharded along the sequence.
        sequence_gather_blocks: The names of the blocks whose outputs are gathered into full tensors.
    """

    blocks: list[str]
    sequence_gather_blocks: list[str]


class Split(NamedTuple):
    """A decision that ``module`` computes with shards of ``weight`` along ``dim``."""

    module: str
    style: str
    weight: Weight
    dim: int

    @property
    def size(self) -> int:
        return self.weight.parameter.shape[self.dim]


class CannotSplit(Exception):
    """Raised with the reason why a plan does not work."""


def learn(
    task: Task,
    model: nn.Module,
    batch: Any,
    degree: int,
    by_sequence: SequenceParallelRequest | None = None,
    held_out: Sequence[Any] = (),
    small_batch: Any = None,
    experts: Mapping[str, str] | None = None,
) -> TensorFacts:
    """Return the tensor-parallel plan for ``degree`` workers, with the traffic of one step.

    The split model must also be able to evaluate the ``held_out`` batches. Raise Incompatible if no layer can be split.
    A pair or a head that works on ``small_batch`` is not tested separately on ``batch``.
    ``experts`` has each module of experts with the reason why it cannot be split by expert, which may be empty.
    """
    planner = Planner(task, model, batch, degree, held_out, small_batch, experts or {})
    asked = task.tensor_plan(model)
    facts = planner.plan_from_task(asked) if asked else planner.find_plan()
    return facts if by_sequence is None else planner.with_sequence_parallelism(facts, by_sequence)


class Planner:
    """Proposes splits from a trace of the model, and tests them in dry runs."""

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        batch: Any,
        degree: int,
        held_out: Sequence[Any],
        small_batch: Any,
        experts: Mapping[str, str],
    ) -> None:
        before = {n: b.clone() for n, b in model.named_buffers()}
        self.trace = WeightTrace(model, partial(trial_pass, task, model, batch, undo=False))
        running = [n for n, b in model.named_buffers() if not b.equal(before[n])]
        self._dry_run = partial(dry_run, task, model, batch=batch, running=running, held_out=held_out)
        self.small_batch = small_batch
        self.experts = experts
        self.task_name = type(task).__name__
        self.degree = degree
        self.blocks = [f"{name}." for name in find_blocks(task, model, disjoint=False)]
        self.abridgement = Abridgement.of(model)
        self.reasons: dict[Weight, str] = {}  # why a weight was not split
        self.kernels: set[str] = set()  # the external kernels that ruled out a split

    def run(self, plan: TensorFacts, **options: Any) -> TensorFacts:
        """Return ``plan`` with the measurements of a dry run, or raise CannotSplit."""
        try:
            return self._dry_run(asked=plan, **options)
        except (WeftError, torch.OutOfMemoryError) as error:
            kernel = failed_kernel(error.__cause__ or error)
            if not kernel:
                raise
            self.kernels.add(kernel)
            raise CannotSplit(f"{kernel} needs plain tensors") from None
        except BufferLost as lost:
            raise CannotSplit(f"buffer {lost} would not be updated") from None
        except Exception as error:  # DTensor can raise any exception type
            raise CannotSplit(f"the split model fails to train or evaluate: {one_line(error).rstrip('.')}") from error

    def plan_of(self, splits: Sequence[Split]) -> TensorFacts:
        """Return a plan whose measurements are all zero, for a dry run to fill in."""
        dims: dict[str, dict[str, int]] = {}
        for module, style, weight, dim in splits:
            path = weight.name.removeprefix(f"{module}.") if style == EXPERTS else weight.users.get(module, "weight")
            dims.setdefault(module, {})[path] = dim
        sharded = {split.weight for split in splits}
        return TensorFacts(
            styles={split.module: split.style for split in splits},
            dims=dims,
            parameters=[],
            all_reduce_bytes=0,
            exchanges=0,
            degree=self.degree,
            activation_bytes=0,
            unsharded_reasons={weight.name: why for weight, why in self.reasons.items() if weight not in sharded},
            kernels=sorted(self.kernels),
        )

    def check_sizes(self, splits: Sequence[Split]) -> None:
        """Raise CannotSplit if a shard could be empty, or if the shards of a pair would differ in size."""
        for split in splits:
            if split.style == EXPERTS:  # the probe of the experts has checked their number
                continue
            if split.size % self.degree and (split.style in (COLUMN, ROW) or split.size < self.degree**2):
                what = "outputs" if split.dim == split.weight.output_dim else "inputs"
                raise CannotSplit(f"its {split.size} {what} are not divisible by {self.degree}")

    # The task's own plan

    def plan_from_task(self, asked: Mapping[str, str]) -> TensorFacts:
        method = f"{self.task_name}.tensor_plan"
        styles: dict[str, str] = {}
        for pattern, style in asked.items():
            if style not in (*STYLES, *ALIASES):
                raise TaskError(
                    f"{method} gives {pattern!r} the unknown style {style!r}. Use one of {', '.join(STYLES)}."
                )
            matches = [name for name in self.trace.modules if name and fnmatch.fnmatchcase(name, pattern)]
            if not matches:
                raise TaskError(
                    f"{method} names {pattern!r}, which matches no module of the model. Use a name from "
                    "model.named_modules()."
                )
            styles |= dict.fromkeys(filter(self.abridgement.count, matches), ALIASES.get(style, style))
        splits = [
            split for name, style in styles.items() if style != REPLICATE for split in self.requested(name, style)
        ]
        self.reasons = dict.fromkeys(self.trace.weights, f"{method} does not split it")
        try:
            return self.run(self.plan_of(splits), timed=True)
        except CannotSplit as error:
            raise Incompatible(
                f"{method} cannot be applied, because {error}. Each column-parallel layer must feed a row-parallel "
                f"layer, and the code between them must not need the full tensor. Give other layers the style "
                f"{UNPAIRED!r}, or remove them from the plan."
            ) from error

    def requested(self, name: str, style: str) -> list[Split]:
        """Validate one entry of the task's plan, and return its splits."""
        method = f"{self.task_name}.tensor_plan"
        module = self.trace.modules[name]
        weights = [each for each in self.trace.weights if each.parameter is module._parameters.get("weight")]
        if style == UNPAIRED:
            weights = [each for each in self.trace.weights if name in each.users and not each.obstacle]
            needs = "modules that multiply by a weight or look up its rows"
            applies = True
        elif style == EXPERTS:
            if why := self.experts.get(name):
                raise Incompatible(f"{method} gives {name!r} the style {style!r}, but {why}. Use {UNPAIRED!r} instead.")
            weights = self.weights_in(name)
            needs = "modules with stacked experts"
            applies = name in self.experts
        elif style == EMBEDDING:
            needs = "Embedding modules"
            applies = isinstance(module, nn.Embedding)
        else:
            needs = "Linear modules and their equivalents"
            applies = isinstance(module, nn.Linear) or name in self.trace.linears
        if not (weights and applies):
            raise TaskError(
                f"{method} gives {name!r} the style {style!r}, which applies only to {needs}. That module is of type "
                f"{type(module).__name__}. Change its style, or remove it from the plan."
            )
        splits = [split_of(name, style, weight) for weight in weights]
        try:
            self.check_sizes(splits)
        except CannotSplit as error:
            raise Incompatible(
                f"tensor={self.degree} cannot split {name}: {error}. Use another tensor-parallel degree, or remove the "
                f"layer from {method}."
            ) from None
        return splits

    # Automatic plans

    def find_plan(self) -> TensorFacts:
        singles = list(self.singles(only_large=True))
        preferred = [*self.whole_experts(), *self.pairs(), *singles]
        # The first attempt almost always works. The second finds the candidates that fail on their own. The others
        # avoid pairs, which may fail only in combination.
        attempts = (preferred, preferred, singles, self.singles(only_large=False))
        for attempt, candidates in enumerate(attempts):
            splits = self.select(candidates, tests_all=attempt > 0)
            try:
                if splits:
                    return self.run(self.plan_of(splits), timed=True)
            except CannotSplit as error:
                self.reasons |= {split.weight: str(error) for split in splits}
        largest = sorted(self.reasons, key=lambda weight: -weight.parameter.numel())[:3]
        why = "".join(f" {weight.name} is not split because {self.reasons[weight]}." for weight in largest)
        raise Incompatible(
            f"tensor={self.degree}: {self.task_name}'s model has no weight that can be split.{why} Use --pattern "
            "sharded."
        )

    def whole_experts(self) -> Iterator[list[Split]]:
        for name, obstacle in self.experts.items():
            if not obstacle and self.abridgement.count(name):
                yield [split_of(name, EXPERTS, weight) for weight in self.weights_in(name)]

    def weights_in(self, module: str) -> list[Weight]:
        return [weight for weight in self.trace.weights if weight.name.startswith(f"{module}.")]

    def pairs(self) -> list[list[Split]]:
        """Return the possible pairs. Those within one block come first, and among them those with more layers."""
        linears = self.trace.linears
        uses = Counter(linears.values())
        candidates = []
        for columns, rows in self.trace.pairs():
            styles = dict.fromkeys(columns, COLUMN) | dict.fromkeys(rows, ROW)
            pair = [split_of(name, style, linears[name]) for name, style in styles.items()]
            is_tied = any(split.weight.tables or uses[split.weight] > 1 for split in pair)
            is_low_rank = all(4 * split.size**2 < split.weight.parameter.numel() for split in pair)
            if not is_tied and not is_low_rank:
                candidates.append(pair)

        def priority(pair: list[Split]) -> tuple[bool, int]:
            return any(all(split.module.startswith(block) for split in pair) for block in self.blocks), len(pair)

        return sorted(candidates, key=priority, reverse=True)

    def singles(self, only_large: bool) -> Iterator[list[Split]]:
        """Yield the ways to split each weight on its own, best first. A tied weight has one split per user."""
        nbytes = Counter[str]()
        for weight in self.trace.weights:
            nbytes[kind_of(weight.name)] += weight.parameter.nbytes * self.abridgement.count(weight.name)
        total_bytes = self.abridgement.param_bytes
        head = next(reversed(self.trace.linears), None)
        for weight in self.trace.weights:
            numel = weight.parameter.numel()
            share = nbytes[kind_of(weight.name)] / total_bytes if numel >= MIN_NUMEL else 0
            if weight.tables or head in weight.users:
                is_large = share >= MIN_VOCABULARY_SHARE or numel >= 2 * weight.output_numel
            else:
                is_large = share >= MIN_SHARE or numel >= LARGE_NUMEL
            if weight.obstacle or not weight.users:
                self.reasons[weight] = weight.obstacle or "the trial step did not use it"
            elif any(map(self.contains_blocks, weight.users)):  # a pipeline runs that code on several stages
                self.reasons[weight] = "the code around the blocks uses it directly"
            elif is_large or not only_large:
                styles = {user: EMBEDDING if user in weight.tables else UNPAIRED for user in weight.users}
                if head in styles:
                    yield [split_of(user, HEAD if user == head else style, weight) for user, style in styles.items()]
                yield [split_of(user, style, weight) for user, style in styles.items()]

    def contains_blocks(self, module: str) -> bool:
        return any(not module or block[:-1].startswith(f"{module}.") for block in self.blocks)

    def select(self, candidates: Iterable[list[Split]], tests_all: bool) -> list[Split]:
        """Accept each candidate that works and whose weights are still free. Repeated layers are tested only once.

        Args:
            tests_all: Whether to train and evaluate with each candidate, instead of only training with pairs and heads.
        """
        chosen: list[Split] = []
        failures: dict[object, str] = {}
        for splits in candidates:
            weights = [split.weight for split in splits]
            if any(split.weight in weights for split in chosen):
                continue
            kind = tuple((kind_of(split.weight.name), split.style, split.weight.parameter.shape) for split in splits)
            if kind not in failures:
                failures[kind] = ""
                try:
                    self.check_sizes(splits)
                    if splits[0].style == COLUMN:
                        self.check_briefly(self.check_pair, splits)
                    if any(split.style == HEAD for split in splits):
                        self.check_briefly(self.check_head, splits)
                    if tests_all:
                        self.run(self.plan_of(splits))
                except CannotSplit as error:
                    failures[kind] = str(error)
            if failures[kind]:
                self.reasons |= dict.fromkeys(weights, failures[kind])
            else:
                chosen += splits
        return chosen

    def check_briefly(self, check: Callable[..., None], splits: list[Split]) -> None:
        """Run ``check`` on the small batch. A failure counts only at the real size, which guides DTensor's choices."""
        if self.small_batch is not None:
            with suppress(Exception):
                check(splits, batch=self.small_batch)
                return
        check(splits)

    def check_pair(self, pair: list[Split], **options: Any) -> None:
        """Raise CannotSplit unless the pair needs at most one all-reduce per call of a layer."""
        calls: list[None] = []  # activation checkpointing calls the layers again during the backward pass
        with ExitStack() as hooks:
            for split in pair:
                module = self.trace.modules[split.module]
                hooks.enter_context(module.register_forward_pre_hook(lambda *_: calls.append(None)))
            measured = self.run(self.plan_of(pair), held_out=(), **options)
        repeats = max(self.abridgement.count(split.module) for split in pair)
        if measured.gathered or measured.exchanges > len(calls) * repeats:
            raise CannotSplit("the code between its pair of layers needs the full tensor")

    def check_head(self, splits: list[Split], **options: Any) -> None:
        """Raise CannotSplit if sharded logits turn other gradients into DTensors, as an auxiliary loss does."""
        if self.run(self.plan_of(splits), held_out=(), **options).within:
            raise CannotSplit("the loss combines its output with other results")

    # Sequence parallelism

    def full_sequence_layers(self, facts: TensorFacts, blocks: Sequence[str]) -> list[str]:
        """Name the layers of a mixture of experts that cannot take shards of the sequence.

        Besides the sparse ones, those are the layers with a Linear outside a pair, such as latent attention.
        """
        if not self.experts:
            return []
        unpaired = [name for name in self.trace.linears if facts.styles.get(name) not in (COLUMN, ROW)]
        return enclosing_layers(self.trace.modules[""], blocks, [*self.experts, *self.abridgement.extend(unpaired)])

    def with_sequence_parallelism(self, facts: TensorFacts, asked: SequenceParallelRequest) -> TensorFacts:
        """Extend the plan with sequence parallelism, or raise Incompatible if the model does not support it."""
        subject = f"{self.task_name}'s model"
        inside = tuple(f"{block}." for block in asked.blocks)
        rows = [name for name, style in facts.styles.items() if style == ROW and name.startswith(inside)]
        layers = self.full_sequence_layers(facts, asked.blocks)
        if not (rows or layers):
            raise Incompatible(
                f"sequence=true has no effect, because no pair of Linear layers within the blocks of {subject} is "
                "split. Remove sequence=true."
            )
        in_layers = tuple(f"{layer}." for layer in layers)  # such as a shared expert
        plan = replace(
            facts,
            sequence_sharded_modules=[name for name in rows if not name.startswith(in_layers)],
            full_sequence_layers=layers,
            entered=asked.blocks,
            sequence_gather_blocks=asked.sequence_gather_blocks,
        )
        try:
            with as_another_rank():  # the last rank has the smallest shard
                self.run(plan, rank=self.degree - 1)
            return self.run(plan, timed=True, held_out=())
        except CannotSplit as error:
            raise Incompatible(
                f"sequence=true is not supported for {subject}, because on a sharded sequence {error}. Remove "
                "sequence=true."
            ) from error


def split_of(module: str, style: str, weight: Weight) -> Split:
    """Choose the dimension along which ``style`` shards ``weight``."""
    shape = weight.parameter.shape
    if style == EXPERTS:
        dim = 0
    elif style in (COLUMN, HEAD):
        dim = weight.output_dim or 0
    elif style == ROW:
        dim = 0 if weight.output_dim else 1
    elif weight.needs_all_rows and len(shape) == 2:
        dim = 1
    elif weight.tables or style == EMBEDDING:
        dim = 0
    else:
        # The activations on the sharded side are gathered, which costs half as much as the other side's all-reduce.
        dim = max(range(len(shape))[-2:], key=shape.__getitem__)
    return Split(module, style, weight, dim)
