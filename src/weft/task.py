"""A task says what to train, in plain PyTorch, and knows nothing of how it is distributed."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass, fields, is_dataclass
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from weft.errors import TaskError

if TYPE_CHECKING:
    import torch
    from torch.utils.data import Dataset

    from weft.data.shards import Shards


@dataclass(frozen=True)
class Defaults:
    """How long and how wide to train when the user does not say. ``batch`` is the global batch of all workers."""

    batch: int = 64
    epochs: float | None = 1
    steps: int | None = None


class Parameters(list["torch.nn.Parameter"]):
    """A list of the parameters to train, in the model's order, that also knows their names."""

    def __init__(self, named: Mapping[str, torch.nn.Parameter]) -> None:
        super().__init__(named.values())
        self._named = dict(named)

    def named_parameters(self) -> Iterator[tuple[str, torch.nn.Parameter]]:
        """(name, parameter), as the model's own method gives them."""
        return iter(self._named.items())


class Task(ABC):
    """What to train. Four methods are required, the rest have defaults.

    Options (``-t key=value``) are the arguments of ``__init__``, checked against its annotations; make the class a
    dataclass and its fields are the options.

        class Mine(weft.Task):
            def model(self): return torch.nn.Linear(4, 1)
            def data(self): return train, test
            def loss(self, model, batch): x, y = batch; return F.mse_loss(model(x), y)
            def optimizer(self, params): return torch.optim.SGD(params, lr=0.1)
    """

    defaults: ClassVar[Defaults] = Defaults()
    #: Which way its metrics get better, the one that matters most first: {"auc": "max"}. Of "loss" (min) and "accuracy" (max) it is known.
    #: `weft compare`, --keep-best and --stop-early go by it.
    metric_goals: ClassVar[Mapping[str, Literal["min", "max"]]] = {}
    #: The held-out metric that a ReduceLROnPlateau from ``schedule`` watches. Default: "loss"; with mode="max" the first of which more is better.
    schedule_metric: str = ""

    @abstractmethod
    def model(self) -> torch.nn.Module:
        """A new model. Called once on every worker, with the same random state on each.

        Its parameters and buffers, and the tensors of batches, keep the types that you gave them, as in plain PyTorch: times in float64
        stay exact, a model in bfloat16 stays that. Only where the task cannot compute with them so (a table that numpy made in
        float64, and a model in float32), they are cast to the type of most of the model's parameters. ``--dtype`` casts all of
        them. The layers must know their shapes: run a batch through lazy ones here.
        """

    @abstractmethod
    def data(self) -> tuple[Dataset[Any] | Shards, Dataset[Any] | Shards]:
        """(train, held-out): map-style (they have a length and answer ``dataset[i]``) or ``weft.data.Shards``; train may
        also be a torch IterableDataset (docs/data.md says what it must keep to). Of a pandas table give the rows:
        ``table.to_dict("records")``. Open files and databases here, so that each worker has its own."""

    @abstractmethod
    def loss(self, model: torch.nn.Module, batch: Any) -> torch.Tensor:
        """The *mean* over the batch's examples, a scalar that depends on the model's parameters.

        What is trained, or remembered from step to step, belongs to ``model``: parameters of the loss itself, and buffers such as a running mean
        (written in place or assigned anew, always of one shape). Workers join these, and checkpoints hold them.
        """

    @abstractmethod
    def optimizer(self, params: Parameters) -> torch.optim.Optimizer:
        """Any torch optimizer over ``params``: a list of the parameters that need a gradient, in the model's order.

        ``params.named_parameters()`` gives them with their names, to sort them into groups:

            def optimizer(self, params):
                named = dict(params.named_parameters())
                return torch.optim.AdamW([
                    {"params": [p for name, p in named.items() if name.endswith("weight")], "weight_decay": 0.1},
                    {"params": [p for name, p in named.items() if not name.endswith("weight")], "weight_decay": 0.0},
                ], lr=1e-3)

        Patterns that take the model apart give the optimizer other tensors than ``model()`` has made. Ask for parameters here, not there: a
        list of them that the task kept is refused. (A model that it kept is fine: its ``named_parameters()`` are then those of ``params``.)

        A parameter that is frozen then is never trained, and a run that thaws it later stops and says so. To train a part of the model from some step
        on, leave it unfrozen in ``model``, and freeze it in ``loss`` until then (``model.backbone.requires_grad_(False)``): without a gradient no
        optimizer moves it.
        """

    def schedule(
        self, optimizer: torch.optim.Optimizer, total_steps: int
    ) -> torch.optim.lr_scheduler.LRScheduler | None:
        """A learning-rate schedule, stepped once after every update; None keeps the rate.

        A ReduceLROnPlateau is stepped after every evaluation (--eval-every), with the held-out ``schedule_metric``.
        """
        return None

    def blocks(self, model: torch.nn.Module) -> Sequence[torch.nn.Module]:
        """The parts that a pattern that splits the model may take apart, in the order in which they compute: modules of ``model``, none
        inside another. Without this method they are found: the children of the outermost ModuleLists and Sequentials."""
        return ()

    def tensor_plan(self, model: torch.nn.Module) -> Mapping[str, str]:
        """How tensor parallelism shall cut the model, by module (``*`` stands for any part of a name): "column" and "row" for Linears,
        "embedding" for Embeddings, "head" for the Linear whose outputs the cross entropy takes. Without this method it is found.

            def tensor_plan(self, model): return {"layers.*.up": "column", "layers.*.down": "row"}
        """
        return {}

    #: Turns a list of examples into a batch of any form: a tensor, nested containers, a dataclass, an object. None is torch's default_collate.
    collate: Callable[[list[Any]], Any] | None = None

    def num_examples(self, batch: Any) -> float:
        """How many examples (or tokens, or pixels) ``loss`` is the mean of: the batch's weight in the mean over the global batch.

        Default: the number of examples that the batch was made of, whatever ``collate`` made of them. Define it where the loss is a
        mean over something else, such as the tokens that are not padding, or the sum of the weights of their classes:

            def num_examples(self, batch): return int((batch["labels"] != -100).sum())

        A part of a batch for which it returns 0 is left out.
        """
        made_of = examples_of(batch)
        return first_length(batch) if made_of is None else made_of

    def evaluate(self, model: torch.nn.Module, batch: Any) -> Mapping[str, tuple[float | torch.Tensor, float]]:
        """Sums and counts by name, so that shards add up: {"accuracy": (num_correct, num_examples)}.

        A sum may be a tensor of any shape, the same for every batch, for ``summarise`` to make a metric of. The model is
        in eval mode and gradients are off, unless the task takes some itself (forces of an energy). What it writes to the model's buffers is
        dropped. Default: the loss. If "loss" is missing, it is added.
        """
        n = self.num_examples(batch)
        return {"loss": (self.loss(model, batch) * n, n)}

    def summarise(self, totals: dict[str, tuple[torch.Tensor, float]]) -> dict[str, float | torch.Tensor]:
        """Metrics by name, from what ``evaluate`` returned, added up over the whole held-out set.

        Sums come as float64 tensors on the CPU, the same on every worker. Default: each sum over its count. Define it
        for metrics that are no mean over examples, such as a ranking's:

            def summarise(self, totals):
                histogram, _ = totals.pop("scores")
                return super().summarise(totals) | {"average_precision": average_precision(histogram)}

        It is called once before training too, with the sums of one or two examples: where a metric says nothing, return
        NaN. If "loss" is missing, its mean is added.
        """
        return {name: total / count if count else math.nan for name, (total, count) in totals.items()}

    def picture(self, model: torch.nn.Module) -> torch.Tensor | None:
        """What the model shows, for tasks that have something to look at: a tensor of shape (height, width) or (height, width, 3), from 0 to 1.

        Drawn at each evaluation, and shown in the run's report; under ``gossip`` of each peer's own model.
        """
        return None

    def notes(self) -> dict[str, float]:
        """Figures of the data that make a result readable, shown beside it: {"unigram entropy": 3.31}."""
        return {}


KNOWN_GOALS: dict[str, Literal["min", "max"]] = {"accuracy": "max", "loss": "min"}


def goals_of(task: Task, metrics: Iterable[str]) -> dict[str, str]:
    """Which way each of ``metrics`` gets better, "min" or "max", the one that matters most first; of the last nothing is known: ""."""
    own = dict(task.metric_goals)
    if wrong := next((name for name, goal in own.items() if goal not in ("min", "max")), ""):
        raise TaskError(f"{type(task).__name__}.metric_goals[{wrong!r}] is {own[wrong]!r}: write 'min' or 'max'.")
    names, known = list(metrics), own | {name: goal for name, goal in KNOWN_GOALS.items() if name not in own}
    return {name: goal for name, goal in known.items() if name in names} | {n: "" for n in names if n not in known}


#: The attribute on a batch's tensors that holds (number of examples, whether the tensor itself is the batch).
#: So a batch that the task has taken apart and put together again is still known, and nothing outlives it.
MADE_OF = "_weft_made_of"
#: The same of batches without tensors (texts, a library's graphs), by their id.
OTHERS: dict[int, tuple[Callable[[], Any], int]] = {}


def is_tensor(value: Any) -> bool:
    """Without importing torch, and without asking the object: a dict may answer to any name."""
    return hasattr(type(value), "dim")


def parts_of(batch: Any) -> Iterable[Any] | None:
    """What a container holds: a mapping, a list or tuple, a dataclass, a namespace. None of anything else."""
    if isinstance(batch, (tuple, list)):
        return batch
    if isinstance(batch, Mapping):
        return batch.values()
    if is_dataclass(batch) and not isinstance(batch, type):
        return [getattr(batch, field.name, None) for field in fields(batch)]
    if isinstance(batch, SimpleNamespace):
        return vars(batch).values()
    return None


def examples_of(batch: Any) -> int | None:
    """The number of examples in ``batch``; None if no run made it, as for a part of a batch."""
    first = batch[0] if type(batch) in (list, tuple) and batch else batch  # of most batches that is all to be asked
    if is_tensor(first):
        made_of: tuple[int | None, bool] = getattr(first, MADE_OF, (None, False))
        number, is_batch = made_of
        if number is not None and (is_batch or first is not batch):
            return number
        if first is batch:
            return None
    if (found := _examples_within(batch)) is not None:
        return found
    known, drawn = OTHERS.get(id(batch), (None, None))
    return drawn if known is not None and known() is batch else None


def _examples_within(value: Any) -> int | None:
    """As the first tensor tells that knows."""
    if is_tensor(value):
        number: int | None = getattr(value, MADE_OF, (None, False))[0]
        return number
    return next((number for part in parts_of(value) or () if (number := _examples_within(part)) is not None), None)


def count_examples(task: Task, batch: Any) -> float:
    """What the task's ``num_examples`` says, as a plain number, which can be sent to other processes."""
    counted: Any = task.num_examples(batch)
    try:
        return float(counted)
    except (TypeError, ValueError, RuntimeError) as error:  # torch's, of a tensor of several numbers
        raise TaskError(
            f"{type(task).__name__}.num_examples returned {counted!r}: return one number, over how many the loss of this batch is the mean."
        ) from error


def first_length(batch: Any) -> int:
    """Length of the first tensor (or sized leaf) found in a batch of nested containers."""
    if is_tensor(batch):
        return batch.shape[0] if batch.dim() else 1
    for child in parts_of(batch) or ():
        if is_tensor(child) or parts_of(child) is not None:
            return first_length(child)
    if isinstance(batch, Sized):
        return len(batch)
    raise TaskError(
        f"cannot see how many examples a batch of type {type(batch).__name__} holds: "
        "define num_examples(self, batch) on the task, e.g. return len(batch.x)"
    )
