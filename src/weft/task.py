"""The ``Task`` class, which defines what to train in plain PyTorch, independently of how it is distributed."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Literal, cast

from weft.errors import TaskError
from weft.task_support.batch_size import first_length, recorded_examples
from weft.task_support.default_blocks import outermost
from weft.task_support.logged_values import record
from weft.task_support.loss_sums import loss_sums
from weft.task_support.members import default
from weft.task_support.progress import Progress, progress_of

if TYPE_CHECKING:
    import torch
    from torch.utils.data import Dataset

    from weft.data.shards import Shards


@dataclass(frozen=True)
class Defaults:
    """The batch size and training length that a task uses unless the user sets them.

    Args:
        batch: The global batch size, summed over all workers.
        epochs: The number of passes over the training set.
        steps: The number of updates. If set, it takes precedence over ``epochs``.

    Example:
        class Mine(weft.Task):
            defaults = weft.Defaults(batch=256, epochs=10)
    """

    batch: int = 64
    epochs: float | None = 1
    steps: int | None = None


@dataclass(frozen=True, init=False)
class Shared:
    """The attributes that must be equal at all real sites, in addition to those that Weft finds itself.

    Assign it to an attribute of the task. A site cannot take part if a declared value differs, is missing after
    ``data`` and ``model``, or cannot be compared. Sites print the names, and never the values.

    A value may consist of numbers, strings, lists, sets, maps, arrays, tensors, pandas tables, enums, dataclasses,
    schemas and tokenizers. If the server's value is missing, None, empty or a property of the task, the sites compare
    theirs with each other, and each needs a ``roster``.

    Under differential privacy, sites compare a value that the server lacks only if it is declared. Epsilon does not
    cover its digest, so never declare records.

    Args:
        *names: Attributes of the task or global variables of its file. A dotted name continues with attributes, keys or
            indices, and may start with ``model``, ``train_set`` or ``validation_set``.

    Raises:
        TaskError: If a name is not a string of this form.

    Example:
        class Mine(weft.Task):
            shared_attributes = weft.Shared("labels", "scaler.mean_", "train_set.class_ids")
    """

    names: tuple[str, ...]

    def __init__(self, *names: str) -> None:
        for name in names:
            if not isinstance(name, str) or not all(name.split(".")):
                raise TaskError(
                    f"weft.Shared got {name!r}, which is not the name of an attribute. Pass each name as a string, as "
                    "in weft.Shared('labels', 'train_set.class_ids')."
                )
        object.__setattr__(self, "names", names)


@dataclass(frozen=True, eq=False)
class PerExample:
    """Values from ``Task.evaluate`` that Weft collects for each example, instead of adding them up.

    ``Task.summarise`` gets those of the whole validation set, in the dataset's order and on the CPU. The values of all
    sets together may take 512 MiB. Real sites and private runs reject them, because they must not leave a client.

    Args:
        values: A tensor or array with one row per example, a list with one item per example, or a dict of such
            columns. An item may be a string, a number, a tensor of any shape, or a list or dict of these.

    Example:
        def evaluate(self, model, batch):
            x, y = batch
            return {"scores": weft.PerExample(model(x)[:, 0]), "labels": weft.PerExample(y)}

        def summarise(self, totals):
            return {"auc": roc_auc_score(totals["labels"], totals["scores"])}
    """

    values: Any


@dataclass(frozen=True)
class PerEpoch:
    """A declaration that a scheduler steps after each epoch, instead of after every update.

    Return it from ``Task.schedule``. Under ``federated``, each round counts as an epoch.

    Args:
        scheduler: A scheduler whose settings count epochs.

    Example:
        def schedule(self, optimizer, total_steps):
            cosine = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=self.progress.total_epochs)
            return weft.PerEpoch(cosine)
    """

    scheduler: torch.optim.lr_scheduler.LRScheduler


def _is_pair(total: Any) -> bool:
    """Return True for a sum with its count, and False for the collected values of a ``PerExample``."""
    if isinstance(total, list) and len(total) == 2:  # a task may rebuild a pair as a list
        return hasattr(total[0], "shape") and isinstance(total[1], int | float)
    return isinstance(total, tuple)


class Parameters(list["torch.nn.Parameter"]):
    """A list of the trainable parameters, in model order, that also provides their names."""

    def __init__(self, named: Mapping[str, torch.nn.Parameter]) -> None:
        super().__init__(named.values())
        self._named = dict(named)

    def named_parameters(self) -> Iterator[tuple[str, torch.nn.Parameter]]:
        """Return an iterator over (name, parameter) pairs, like ``nn.Module.named_parameters``."""
        return iter(self._named.items())


#: The attribute in which Weft stores a task's device.
DEVICE_ATTR = "_weft_device"


class _Device:
    """The descriptor of ``Task.device``. Unlike a property, an instance attribute of the same name overrides it."""

    def __get__(self, task: Task | None, owner: type | None = None) -> Any:
        if task is None:  # a dataclass would otherwise take this object as the default of its own field
            raise AttributeError("device is an attribute of task instances")
        import torch

        return getattr(task, DEVICE_ATTR, torch.device("cpu"))


class Task(ABC):
    """The base class for a training task.

    A subclass must implement ``model``, ``data``, ``loss`` and ``optimizer``. The other methods have defaults.

    The arguments of ``__init__`` are the task's options (``-t key=value``), and are validated against their type
    annotations. In a dataclass, the fields are the options.

    Weft moves the model, the batches and any modules that the task keeps as attributes, such as a weighted loss, to
    ``self.device``. It does not move plain tensors.

    A task that changes its own attributes during training should define ``state_dict(self)`` and
    ``load_state_dict(self, state)``. Checkpoints then hold each worker's state. Include what ``data`` has fitted, such
    as a vocabulary, so that ``weft.task_state`` can read it without the training data.

    To make real sites compare label maps or other values, declare them with ``Shared``, as in
    ``shared_attributes = weft.Shared("labels")``.

    Example:
        class Regression(weft.Task):
            def model(self):
                return torch.nn.Linear(4, 1)

            def data(self):
                x = torch.randn(1000, 4)
                examples = list(zip(x, x.sum(1, keepdim=True)))
                return examples[:800], examples[800:]

            def loss(self, model, batch):
                x, y = batch
                return F.mse_loss(model(x), y)

            def optimizer(self, params):
                return torch.optim.SGD(params, lr=0.1)
    """

    defaults: ClassVar[Defaults] = Defaults()
    #: The direction in which each metric improves, most important metric first, as in {"auc": "max"}. "loss" (min) and
    #: "accuracy" (max) are predefined. `weft compare`, --keep-best and --stop-early use it.
    metric_goals: ClassVar[Mapping[str, Literal["min", "max"]]] = {}
    #: The validation metric that a ReduceLROnPlateau from ``schedule`` monitors. The default is "loss", or, with
    #: mode="max", the first metric whose goal is "max".
    schedule_metric: str = ""
    #: Weft sets this before it calls ``data`` at a real site or under differential privacy. ``data`` must then not
    #: compute anything from several examples, such as a mean for standardization or a vocabulary. Use public constants
    #: instead.
    private_data: ClassVar[bool] = False
    #: Attributes that may differ between real sites, such as "patients" or "model.scale". Weft refuses a site if any
    #: other list of names, vocabulary or setting of the model differs. A private run compares only those that the
    #: server has too or that ``Shared`` declares.
    local_attributes: ClassVar[Collection[str]] = ()
    #: Set this if the datasets or transforms keep their own random generators, as MONAI's do, and your code reseeds
    #: them from a global generator for each example. They then no longer rule out loaders (see docs/loaders.md).
    reseeds_generators: ClassVar[bool] = False
    #: Set this if ``loss`` compares the examples of a batch on purpose, as a Cox loss or in-batch negatives do. Weft
    #: then accepts that, and never chooses micro-batches or unequal local batches. Workers still divide each batch, so
    #: the result depends on their number (see docs/recipes.md).
    loss_compares_examples: bool = False
    #: Set this to accept any result that depends on how Weft divides a batch among workers and micro-batches, as it
    #: would under DistributedDataParallel. Otherwise, such a difference stops the run (see docs/verification.md).
    depends_on_batch_division: bool = False
    #: Set this if the training data may differ between processes or over time on purpose, as a live source or an
    #: unseeded random generator does. Otherwise, such a difference stops the run (see docs/verification.md).
    live_data: bool = False
    #: The ``torch.device`` on which this process computes. Weft sets it before it calls ``data``, so it is the CPU in
    #: ``__init__`` and outside a run. If the task has its own attribute or option of this name, Weft leaves that alone.
    device: Any = _Device()
    #: The run's ``step``, ``epoch`` and ``total_steps``. A task's own attribute of this name takes precedence.
    progress = cast(Progress, default(property(progress_of)))

    @abstractmethod
    def model(self) -> torch.nn.Module:
        """Create the model.

        Every worker calls this method once, with the same random state. Lazy layers must be initialized here, by
        running a batch through them.

        Parameters, buffers and batches keep their dtypes, as in plain PyTorch, so float64 timestamps stay exact and a
        bfloat16 model stays in bfloat16. If the task fails on a mix of dtypes, such as float64 NumPy data and a float32
        model, the offending tensors are cast to the dtype of most parameters. ``--dtype`` casts all floating-point
        tensors.

        Returns:
            A new module.

        Example:
            def model(self):
                return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
        """

    @abstractmethod
    def data(self) -> tuple[Dataset[Any] | Shards, Dataset[Any] | Shards | Mapping[str, Dataset[Any] | Shards] | None]:
        """Load the training and validation sets.

        Every worker calls this method. Let a dataset open its database connection on first use, so that each loader
        process has its own. For a pandas DataFrame, return its rows: ``table.to_dict("records")``.

        Returns:
            A (training, validation) pair. Each is a map-style dataset, which supports ``len`` and ``dataset[i]``, a
            ``weft.data.Shards``, or an ``IterableDataset`` (see docs/streams.md for its requirements).
            The second may also be None, or a dict of named sets. Each set is evaluated and summarized separately, with
            metrics such as "name/loss". The plain "loss" is then the first set's.

        Example:
            def data(self):
                return TensorDataset(x[:800], y[:800]), TensorDataset(x[800:], y[800:])
        """

    @abstractmethod
    def loss(self, model: torch.nn.Module, batch: Any) -> torch.Tensor:
        """Compute the loss of a batch, as for a single process.

        Keep everything that is trained, or carried from step to step, in ``model``. This includes parameters of the
        loss itself and buffers such as a running mean. Weft synchronizes them across workers and saves them in
        checkpoints. A buffer may be updated in place or reassigned, but must keep its shape.

        Args:
            model: This worker's model.
            batch: A collated batch, already on the worker's device.

        Returns:
            A scalar tensor that depends on the model's parameters. It may be a mean or a sum over the examples, or a
            cross-entropy's mean over its labels. Any other mean needs ``num_examples``.

        Example:
            def loss(self, model, batch):
                x, y = batch
                return F.cross_entropy(model(x), y)
        """

    @abstractmethod
    def optimizer(self, params: Parameters) -> torch.optim.Optimizer | Sequence[torch.optim.Optimizer]:
        """Create the optimizer.

        Always use ``params``, because patterns that split the model replace the tensors that ``model()`` created. A
        parameter list that the task stored earlier is rejected. A stored model is fine, since its
        ``named_parameters()`` then match ``params``.

        A parameter that is frozen when this method is called is never trained, and unfreezing it later raises an error.
        To start training part of the model at a later step, leave it unfrozen in ``model`` and freeze it in ``loss``
        until then, as in ``model.backbone.requires_grad_(False)``. Optimizers skip parameters without a gradient.

        Args:
            params: The list of parameters that require gradients, in model order. ``params.named_parameters()`` yields
                them with their names.

        Returns:
            Any torch optimizer over ``params``, or a list or tuple of optimizers over different parameters.

        Example:
            def optimizer(self, params):
                named = dict(params.named_parameters())
                return torch.optim.AdamW([
                    {"params": [p for n, p in named.items() if n.endswith("weight")], "weight_decay": 0.1},
                    {"params": [p for n, p in named.items() if not n.endswith("weight")], "weight_decay": 0.0},
                ], lr=1e-3)
        """

    def schedule(
        self, optimizer: torch.optim.Optimizer, total_steps: int
    ) -> torch.optim.lr_scheduler.LRScheduler | PerEpoch | None:
        """Create the learning rate scheduler.

        The scheduler is stepped after every update, or after each epoch if you return ``weft.PerEpoch(scheduler)``. A
        ``ReduceLROnPlateau`` is stepped after every evaluation (``--eval-every``), with ``schedule_metric``.

        Args:
            optimizer: The task's optimizer. Several are combined into one that has all their parameter groups, in
                order.
            total_steps: The number of updates in the run.

        Returns:
            A scheduler, or None (the default) for a constant learning rate.

        Example:
            def schedule(self, optimizer, total_steps):
                return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)
        """
        return None

    @default
    def train_sampler(self, dataset: Any) -> Iterable[int] | Iterable[Sequence[int]] | None:
        """Create the sampler that chooses the examples of each global batch.

        Write it as for a single process. Weft divides each batch among the workers.

        Args:
            dataset: The training set, which must be map-style.

        Returns:
            A torch ``Sampler`` of indices, which Weft groups into batches of ``--batch``, or a batch sampler. None (the
            default) shuffles the examples in each epoch.

        Example:
            def train_sampler(self, dataset):
                return WeightedRandomSampler(self.weights, num_samples=len(dataset))
        """
        return None

    @default
    def example_length(self, example: Any) -> int:
        """Measure an example, so that Weft can divide each batch into micro-batches of similar length.

        This saves the work on padding. The examples of each step and their gradient stay the same, provided that the
        loss ignores the padding and treats each example independently. Without this method, nothing is grouped.

        Args:
            example: One training example, before ``collate``.

        Returns:
            The number of positions that the model computes for it, such as tokens or frames.

        Example:
            def example_length(self, example):
                return len(example["input_ids"])
        """
        return 1

    @default
    def after_update(self, model: torch.nn.Module) -> None:
        """Run after each update, on every worker, with gradients disabled.

        ``self.progress`` already counts the update. Random numbers are the same on all workers.

        Args:
            model: The updated model. Under ``allreduce`` and the model-parallel patterns, its parameters and buffers
                may be written in place, with the same values on all workers. ``p.grad`` is the gradient of the update,
                but reading it is an error under ``pipeline``, and gives a warning under ``ps`` and ``federated``.

        Example:
            def after_update(self, model):
                for name, p in model.named_parameters():
                    self.average.setdefault(name, p.clone()).lerp_(p, 0.01)
        """
        return None

    @default
    def log(self, name: str, value: float | torch.Tensor) -> None:
        """Report a further training value from ``loss``. It has no effect in evaluation or outside a run.

        Args:
            name: The report shows the value as ``train_NAME``, and trackers as ``train/NAME``.
            value: A mean over the batch. Weft averages it over workers and micro-batches, like the loss.

        Example:
            def loss(self, model, batch):
                reconstruction, kl = model(batch)
                self.log("kl", kl)
                return reconstruction + kl
        """
        record(name, value)

    def blocks(self, model: torch.nn.Module) -> Sequence[torch.nn.Module]:
        """List the blocks into which model-parallel patterns may split the model.

        By default, the blocks are the children of the outermost ``ModuleList`` and ``Sequential`` modules that have
        parameters, or else the model's own children. An override can filter ``super().blocks(model)``. Where blocks
        may not share parameters, Weft leaves out those of the default that do.

        Args:
            model: The model to split.

        Returns:
            Submodules of ``model`` in execution order. No block may contain another.

        Example:
            def blocks(self, model):
                return [*model.encoder.layers, *model.decoder.layers]
        """
        return outermost(model)

    def tensor_plan(self, model: torch.nn.Module) -> Mapping[str, str]:
        """Specify how tensor parallelism splits the model. By default, Weft finds a plan itself.

        Args:
            model: The model to split.

        Returns:
            A style for each module name, where ``*`` is a wildcard. The styles are "column" and "row" for ``Linear``
            layers, "embedding" for ``Embedding`` layers, and "head" for the ``Linear`` that feeds the cross entropy.
            "experts" gives each worker whole experts of a mixture of experts. "unpaired" splits the weights of any
            layer and keeps its activations full, and "replicate" splits nothing.

        Example:
            def tensor_plan(self, model):
                return {"layers.*.up": "column", "layers.*.down": "row"}
        """
        return {}

    #: Converts a list of examples to a batch, which may be a tensor, nested containers, a dataclass or another object.
    #: None uses torch's default_collate.
    collate: Callable[[list[Any]], Any] | None = None

    def num_examples(self, batch: Any) -> float:
        """Count the items (examples, tokens or pixels) over which ``loss`` averages.

        The count is the weight of this batch within the global batch. The default returns the number of examples that
        were collated, and lets Weft find the denominator of a cross-entropy by itself. Override it for any other mean,
        such as one that is masked by hand.

        Args:
            batch: A local batch or a micro-batch. In training, its tensors are on the CPU, so that counting does not
                wait for a GPU. They are on ``self.device`` in validation, and if this method needs them there.

        Returns:
            The count. A batch whose count is 0 is skipped.

        Example:
            def num_examples(self, batch):
                return int(batch["mask"].sum())
        """
        count = recorded_examples(batch)
        if count is None:
            return first_length(batch)
        return count

    def evaluate(self, model: torch.nn.Module, batch: Any) -> Mapping[str, Any]:
        """Compute sums and counts for the validation metrics of one batch.

        Weft adds them up over all batches and workers. The model is in eval mode, and writes to its buffers are
        discarded. Gradients are disabled unless the task computes gradients itself, such as forces from an energy.

        Args:
            model: This worker's model.
            batch: A validation batch.

        Returns:
            A (sum, count) pair for each metric name. A sum may be a tensor of any fixed shape, which ``summarise`` must
            then reduce to a number. "loss" is added if it is missing, and is the only metric by default.
            A ``weft.PerExample`` in place of a pair passes a value for each example to ``summarise``.
            ``"loss": None`` declares that there is no validation loss, so validation does not call ``loss``.

        Example:
            def evaluate(self, model, batch):
                x, y = batch
                return {"accuracy": ((model(x).argmax(1) == y).sum(), len(y))}
        """
        return {"loss": loss_sums(self, model, batch)}

    def summarise(self, totals: dict[str, Any]) -> dict[str, float | torch.Tensor]:
        """Compute the final metrics from the totals of ``evaluate``.

        By default, each sum is divided by its count. Override this for metrics that are not means over examples, such
        as ranking metrics. The method is also called before training, with the totals of a few examples, so return NaN
        where a metric is undefined.

        Args:
            totals: The (sum, count) pairs over the whole validation set, by name. The sums are float64 CPU tensors, and
                are identical on all workers. The entry of a ``weft.PerExample`` is the tensor, list or dict for all
                examples, in the dataset's order. The default implementation skips such entries.

        Returns:
            A number for each metric name. The mean loss is added if "loss" is missing.

        Example:
            def summarise(self, totals):
                histogram, _ = totals.pop("scores")
                return super().summarise(totals) | {"average_precision": average_precision(histogram)}
        """
        pairs = {name: pair for name, pair in totals.items() if _is_pair(pair)}
        return {name: total / count if count else math.nan for name, (total, count) in pairs.items()}

    def picture(self, model: torch.nn.Module) -> torch.Tensor | None:
        """Render an image of the model's output for the run's report.

        This is called once before training as a check, and then at each evaluation. Under ``gossip``, it is called with
        each peer's own model.

        Args:
            model: The model, in eval mode.

        Returns:
            A tensor of shape (height, width) or (height, width, 3), with values from 0 to 1.

        Example:
            def picture(self, model):
                return model(self.grid.to(self.device)).sigmoid().view(64, 64)
        """
        return None

    def notes(self) -> dict[str, float]:
        """Provide reference values that help to interpret the metrics.

        Returns:
            Numbers by name, which are shown next to the result.

        Example:
            def notes(self):
                return {"unigram entropy": 3.31}
        """
        return {}
