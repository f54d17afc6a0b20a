"""A trainer's datasets, collator and sampler, as its own data loaders have them."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler

from weft.data.shards import Shards
from weft.errors import Incompatible
from weft.trainer.support import LAUNCH
from weft.user_code.patching import assigning
from weft.utils.arithmetic import ceil_div


@dataclass(frozen=True)
class Inputs:
    """The parts of a trainer that do not depend on its weights.

    Attributes:
        loader: The training loader of a single device.
        validation: None, one dataset, or several by name.
        processor: The tokenizer or processor that ``Trainer.save_model`` would save, if any.
    """

    args: Any
    callbacks: list[Any]
    loader: Any
    validation: Any
    collator: Callable[[list[Any]], Any]
    processor: Any

    @classmethod
    def of(cls, trainer: Any) -> Inputs:
        sets = trainer.eval_dataset
        with assigning(trainer.accelerator, prepare=lambda loader: loader):
            loader = trainer.get_train_dataloader()
            if isinstance(sets, dict):
                others = [trainer.get_eval_dataloader(name) for name in sets]
            else:
                others = [] if sets is None else [trainer.get_eval_dataloader()]
        collator = common_collator([loader, *others])
        if getattr(trainer.data_collator, "seed", None) and hasattr(trainer.data_collator, "create_rng"):
            trainer.data_collator.create_rng()  # a checkpoint cannot restore a generator that the first batch creates
        datasets = [each.dataset for each in others]
        validation = dict(zip(sets, datasets, strict=True)) if isinstance(sets, dict) else next(iter(datasets), None)
        processor = trainer.processing_class or getattr(trainer.data_collator, "tokenizer", None)
        return cls(trainer.args, list(trainer.callback_handler.callbacks), loader, validation, collator, processor)

    @property
    def micro_batch(self) -> int:
        """The number of examples that the trainer passes through the model at once."""
        return int(self.loader.batch_size or self.args.per_device_train_batch_size)

    def sampler(self, batch: int) -> Any:
        """Return the sampler for global batches of ``batch`` examples, or None if Weft's own shuffling is the same."""
        loader = self.loader
        if isinstance(loader.dataset, IterableDataset | Shards):
            return None
        if loader.batch_size is None:
            return JoinedBatches(loader.batch_sampler, ceil_div(batch, self.micro_batch))
        sampler = loader.sampler
        is_plain = (
            type(sampler) is RandomSampler and not sampler.replacement and len(sampler) == len(sampler.data_source)
        )
        if is_plain and self.args.data_seed is not None:
            accelerate = importlib.import_module("accelerate.data_loader")
            sampler = accelerate.SeedableRandomSampler(loader.dataset, data_seed=self.args.data_seed)
        elif is_plain and not loader.drop_last:
            return None
        return BatchSampler(sampler, batch, drop_last=True) if loader.drop_last else sampler

    def steps_per_epoch(self, batch: int) -> int | None:
        """Return the number of global batches in an epoch, or None if that is unknown."""
        sampler = self.sampler(batch)
        try:
            length = len(self.loader.dataset if sampler is None else sampler)
        except TypeError:
            return None
        return length if isinstance(sampler, BatchSampler | JoinedBatches) else ceil_div(length, batch)


def common_collator(loaders: list[Any]) -> Any:
    """Return the one collator that serves all ``loaders``."""
    if not all(isinstance(each, DataLoader) and each.batch_sampler is not None for each in loaders):
        raise Incompatible(
            "The trainer's data loaders must be DataLoaders that collate single examples, because Weft divides each "
            f"batch among the workers. Instead, {LAUNCH}."
        )
    wrapper = importlib.import_module("transformers.trainer_utils").RemoveColumnsCollator
    collators = [each.collate_fn for each in loaders]
    first, *others = (each.data_collator if isinstance(each, wrapper) else each for each in collators)
    if any(each != first for each in others):
        raise Incompatible(
            "The trainer has another collator for evaluation than for training, but a task has only one. Use one that "
            f"accepts both kinds of examples, or {LAUNCH}."
        )
    return next((each for each in collators if isinstance(each, wrapper)), first)


@dataclass
class JoinedBatches:
    """A batch sampler that joins ``count`` consecutive batches of one device, as a step under torchrun would."""

    batch_sampler: Any
    count: int

    def __iter__(self) -> Iterator[Iterable[int]]:
        batches = iter(self.batch_sampler)
        while indices := list(chain.from_iterable(islice(batches, self.count))):
            yield indices

    def __len__(self) -> int:
        return ceil_div(len(self.batch_sampler), self.count)
