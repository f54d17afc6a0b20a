"""The ``TrainerTask`` class, and the functions through which a run configures it and reads its inputs."""

from __future__ import annotations

import io
import tempfile
import weakref
import zipfile
from abc import abstractmethod
from contextlib import AbstractContextManager
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from weft.config import Config
from weft.engine.model.helper_models import ModelWithHelpers
from weft.errors import Incompatible, TaskError
from weft.internals.trainer import count_items, prepare_inputs, set_device
from weft.task import Parameters, Task
from weft.task_support.batch_size import estimate
from weft.task_support.logged_values import record
from weft.task_support.loss_sums import loss_sums
from weft.task_support.progress import progress_at, progress_of
from weft.trainer import building, metrics
from weft.trainer.inputs import Inputs
from weft.trainer.settings import monitored_metric
from weft.user_code.patching import assigning

#: The attributes that each process builds for itself.
BUILT = (
    "current_trainer",
    "metric_goals",
    "schedule_metric",
    "_config",
    "_inputs",
    "_collator",
    "_builder",
    "_earlier",
)
NEEDS_ALL_DATA = (
    "A weft.TrainerTask cannot train at real sites or under differential privacy, because its trainer() builds the "
    "model together with the data. Write a weft.Task (see docs/sites.md)."
)


class TrainerTask(Task):
    """A task that trains what a Hugging Face ``Trainer`` or a TRL trainer would, under any pattern.

    A subclass must implement ``trainer``. The other methods of ``Task`` call the trainer's own, and can be overridden.
    The trainer's arguments become the run's settings, unless the user sets those (see docs/trainer.md).

    Example:
        class Chat(weft.TrainerTask):
            def trainer(self):
                data = datasets.load_dataset("trl-lib/Capybara", split="train")
                return trl.SFTTrainer("HuggingFaceTB/SmolLM2-135M-Instruct", trl.SFTConfig(), train_dataset=data)
    """

    #: The latest result of ``trainer``, for use in other methods. Its model has weights once ``model`` has returned.
    current_trainer: Any = None
    _config: Config | None = None
    _inputs: Inputs | None = None
    _collator: Any = None
    _builder: building.TrainerBuilder | None = None
    _earlier: weakref.ref[nn.Module] | None = None  # a layer of the latest model

    @abstractmethod
    def trainer(self) -> Any:
        """Create the trainer, as a script does before it calls ``trainer.train()``.

        Each process calls this method several times with the same random state: once for the data and the settings,
        without reading any weights, and again for each model. It must create the model and the arguments itself.

        Returns:
            A new ``transformers.Trainer``, or an instance of a subclass.
        """

    def model(self) -> nn.Module:
        self.current_trainer = None  # so that its model can be freed first
        trainer = self._adopt(self._builder_for_run().build(self.trainer))
        if self._inputs is not None:
            trainer.train_dataset = self._inputs.loader.dataset  # instead of a second copy
            trainer.eval_dataset = self._inputs.validation
        model = building.prepare_model(trainer)
        set_device(trainer.args, self.device)
        return model

    def data(self) -> tuple[Any, Any]:
        inputs = inputs_of(self)
        return inputs.loader.dataset, inputs.validation

    def train_sampler(self, dataset: Any) -> Any:
        inputs = inputs_of(self)
        sampler = inputs.sampler(self._config.batch if self._config else inputs.micro_batch)
        if sampler is not None and type(self).data is not TrainerTask.data:
            raise Incompatible(
                f"{type(self).__name__} overrides data, but the trainer's arguments ask for a sampler of its own "
                "train_dataset. Pass the data to the trainer, or override train_sampler too."
            )
        return sampler

    def collate(self, examples: list[Any]) -> Any:
        return dict(self._collator(examples))

    @estimate
    def num_examples(self, batch: Any) -> float:
        count = count_items(self.current_trainer, batch)
        return super().num_examples(batch) if count is None else float(count)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        trainer = self.current_trainer
        with self._using(model), trainer.compute_loss_context_manager():
            count = count_items(trainer, batch)
            loss: Tensor = trainer.compute_loss(trainer.model, prepare_inputs(trainer, batch), num_items_in_batch=count)
            logged = self._take_logged(loss)
        weights = metrics.relative_weights(logged, batch)
        for name, value in logged.items():
            record(name, value, weights[name])
        return loss

    def optimizer(self, params: Parameters) -> torch.optim.Optimizer:
        return building.create_optimizer(self.current_trainer)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        trainer = self.current_trainer
        with assigning(trainer, optimizer=optimizer, lr_scheduler=None):
            return trainer.create_scheduler(num_training_steps=total_steps) or trainer.lr_scheduler

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        trainer = self.current_trainer
        is_loss_only = trainer.compute_metrics is None or trainer.args.prediction_loss_only
        options = {} if is_loss_only else metrics.generation_options(trainer.args)
        outputs: list[Any] = []

        def predict(model: nn.Module, batch: Any) -> Any:
            outputs[:] = trainer.prediction_step(trainer.model, batch, is_loss_only, **options)
            return torch.zeros(()) if outputs[0] is None else outputs[0]

        with self._using(model):
            # One pass gives both the predictions and the loss, which needs the same weight as in training.
            total, count = loss_sums(SimpleNamespace(num_examples=self.num_examples, loss=predict), model, batch)
            logged = self._take_logged(total / (count or 1), "eval_")
            parts: dict[str, Any] = metrics.collect(trainer, batch, *outputs)
        weights = metrics.relative_weights(logged, batch)
        for name, value in logged.items():
            parts[name] = (value * weights[name] * count, weights[name] * count)
        if type(self).loss is TrainerTask.loss:  # otherwise Weft calls the subclass's loss
            parts["loss"] = None if outputs[0] is None else (total, count)
        return parts

    def summarise(self, totals: dict[str, Any]) -> dict[str, Any]:
        collected = totals.pop(metrics.COLLECTED, None)
        computed = metrics.compute_metrics(self.current_trainer, collected) if collected else {}
        return super().summarise(totals) | computed

    @cached_property
    def metric_goals(self) -> dict[str, Any]:  # type: ignore[override]
        inputs = inputs_of(self)
        return dict([monitored_metric(inputs)]) if inputs.args.metric_for_best_model else {}

    @cached_property
    def schedule_metric(self) -> str:  # type: ignore[override]
        inputs = inputs_of(self)
        return monitored_metric(inputs)[0] if inputs.args.lr_scheduler_type == "reduce_lr_on_plateau" else ""

    def _builder_for_run(self) -> building.TrainerBuilder:
        """Return the builder with the run's seed. What was built with another one is discarded."""
        if self.private_data:
            raise Incompatible(NEEDS_ALL_DATA)
        config = self._config
        seed = None if config is None or "seed" in config.unset else config.seed  # the trainer may still choose it
        if self._builder is None or not self._builder.has_seed(seed):
            self._builder = building.TrainerBuilder(seed)
            self._inputs = self.current_trainer = None
        return self._builder

    def _adopt(self, trainer: Any) -> Any:
        """Make a new trainer the current one, and give its ``state`` the run's position."""
        layers = [each for each in trainer.model.modules() if list(each.parameters(recurse=False))]
        if self._earlier is not None and self._earlier() in layers:
            raise TaskError(
                f"{type(self).__name__}.trainer uses the same model in every call, but Weft needs a new one each time. "
                "Create the model inside that method, and do not cache it."
            )
        self._earlier = weakref.ref(layers[0]) if layers else None

        # These are properties, because a loss that reads the position needs further checks.
        position = {
            "global_step": property(lambda _: progress_of(self).step),
            "max_steps": property(lambda _: progress_of(self).total_steps),
            "num_train_epochs": property(lambda _: progress_of(self).total_epochs),
            "epoch": property(lambda _: progress_of(self).step / self._steps_per_epoch()),
        }
        trainer.state.__class__ = type("TrainerState", (type(trainer.state),), position | {"__module__": __name__})
        self.current_trainer = trainer
        return trainer

    def _steps_per_epoch(self) -> int:
        steps = self._inputs and self._config and self._inputs.steps_per_epoch(self._config.batch)
        return steps or progress_of(self).total_steps

    def _using(self, model: nn.Module) -> AbstractContextManager[None]:
        """Point the trainer to ``model``, which may be a copy of its own, as under ``federated``."""
        models = dict(model.named_children()) if isinstance(model, ModelWithHelpers) else {"model": model}
        return assigning(self.current_trainer, **models)

    def _take_logged(self, loss: Tensor, prefix: str = "") -> dict[str, float]:
        with progress_at(self):  # ``Trainer.log`` reads the position, which does not make the loss depend on it
            return metrics.take_logged(self.current_trainer, loss, prefix)

    def __copy__(self) -> TrainerTask:
        twin = object.__new__(type(self))
        vars(twin).update(vars(self))
        return twin

    def __getstate__(self) -> dict[str, Any]:
        """Omit what was built. ``datasets.map`` pickles a function that uses the task, to name its cache."""
        return {name: value for name, value in vars(self).items() if name not in BUILT}


def follow_run(task: Task, config: Config) -> None:
    """Tell a ``TrainerTask`` the seed and the batch size of its run."""
    if isinstance(task, TrainerTask):
        task._config = config


def inputs_of(task: TrainerTask) -> Inputs:
    """Return the trainer's data and arguments. They are built again only if the run has another seed."""
    builder = task._builder_for_run()
    if task._inputs is None:
        with_weights = task.current_trainer  # a server may build its model first
        task._inputs = Inputs.of(task._adopt(builder.build_without_weights(task.trainer)))
        if with_weights is not None:
            task.current_trainer = with_weights
            set_device(with_weights.args, task.device)
        task._collator = task._inputs.collator  # where checkpoints find its random generators
    return task._inputs


def processor_archive(task: Task) -> bytes:
    """Return the files of a ``TrainerTask``'s tokenizer or processor as a zip archive, or b"" if there is none."""
    processor: Any = task._inputs.processor if isinstance(task, TrainerTask) and task._inputs else None
    if not hasattr(processor, "save_pretrained"):
        return b""
    content = io.BytesIO()
    with tempfile.TemporaryDirectory() as folder, zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        processor.save_pretrained(folder)
        for path in sorted(Path(folder).rglob("*")):
            archive.write(path, path.relative_to(folder), compresslevel=1)
    return content.getvalue()
