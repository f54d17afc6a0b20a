"""A site's model, data and client for one run."""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import numpy as np
import safetensors.torch
import torch

from weft.config import Config, TaskRef
from weft.data.partition import Indices
from weft.engine.evaluation.metrics import MetricTotals
from weft.engine.facts import Facts
from weft.engine.feed.batches import BatchLoader, count_examples
from weft.engine.feed.loading.epochs import Epochs
from weft.engine.feed.loading.keyed_batches import PrivateBatchLoader
from weft.engine.feed.validation_sets import (
    sets_of,
)
from weft.engine.model.block_forward import wrap_blocks
from weft.engine.model.grouped_products import autocasting_grouped_products
from weft.engine.model.parameters import ParameterWatcher
from weft.engine.model.running_buffers import ModelBuffers
from weft.engine.model.task_device import build_model
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.preflight.data import INFERRED_TYPES
from weft.engine.preflight.data_samples import samples_of
from weft.engine.preflight.probes.private_data import free_models
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.sampling import check_no_sampler
from weft.engine.preflight.task_hooks import check_no_after_update
from weft.engine.preflight.trial import preflight
from weft.engine.preflight.trial_evaluation import reject_per_example
from weft.engine.state.model_state import first_names
from weft.engine.step.exchange import trainable
from weft.engine.step.loss_weigher import LossWeigher
from weft.engine.task_setup import seed_model
from weft.engine.training.replica import late_buffer_error, precision_for
from weft.errors import UnknownName, WeftError
from weft.job.task_loading import load_task
from weft.patterns.federated.client.client import Client
from weft.patterns.federated.client.client_evaluation import evaluate_examples
from weft.patterns.federated.client.dp_sgd import with_dp_sgd
from weft.patterns.federated.client.local_training import ClientTrainer, count_microbatches
from weft.patterns.federated.client.upload import UploadChain
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.compression import make_compression
from weft.patterns.federated.facts import FederatedFacts
from weft.patterns.federated.global_model import GlobalModel
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.privacy_options import MIN_SECURE_CLIENTS
from weft.patterns.federated.privacy_plan import example_rate
from weft.patterns.federated.rounds import RoundRequest
from weft.privacy.accounting import Mechanism
from weft.sites import encodings
from weft.sites.agreement import Agreement
from weft.sites.messages import TRAIN_LOSS, Metrics, Offer, Ready, TensorInfo, Train, Update
from weft.sites.metrics import SharedMetrics
from weft.sites.server_model import describe_layers, describe_model
from weft.sites.shared_attributes import NotComparable
from weft.sites.site_data import SiteData, load_site_data
from weft.sites.site_file import SiteFile
from weft.sites.tensors import pack, unpack
from weft.task import Parameters
from weft.task_support.logged_values import PREFIX, TaskLog
from weft.task_support.members import find_hook
from weft.task_support.progress import set_progress

CHECKSUM_TOLERANCE = 1e-5  # the same seed can give slightly different values on another processor


class Refused(WeftError):
    """Raised when the site turns down a request.

    Attributes:
        reason: The text that is sent to the server, which must quote no data. The default is the message.
    """

    code = 2

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason or self.message


class SiteTrainer:
    """Checks the task against the site's data and the server's offer, and then trains and evaluates it."""

    def __init__(self, file: SiteFile, ref: TaskRef, pattern: Federated, offer: Offer, data_seed: int) -> None:
        self.file = file
        self.pattern = pattern
        self.offer = offer
        self.facts = facts = self._preflight(ref, load_site_data(ref, data_seed, file))
        free_models(facts.model.param_bytes)
        data = load_site_data(ref, data_seed, file)
        task, train, test, self.schemas = data
        self.task = task
        set_progress(task, total_steps=pattern.rounds, total_epochs=pattern.rounds)
        seed_model(offer.seed)
        device = torch.device(facts.machines.device)
        name = type(task).__name__
        self.model = build_model(task, device, facts.model.casting)
        self.params = trainable(self.model)
        running = [buffer.name for buffer in facts.model.running]
        self._check_model(running)
        self.agreement = self._compare_encodings(data)
        options = pattern.step_options
        wrap_blocks(task, self.model, options)
        self.withheld = self._withheld_tensors(running)
        self.batches = (PrivateBatchLoader if pattern.privacy else BatchLoader)(
            train, task, device, facts.model.casting
        )
        self._epoch_warnings: list[str] = []
        self.epochs = Epochs(train, task, offer.seed, self._epoch_warnings.append, bool(pattern.privacy))
        self.test_batches = {
            key: BatchLoader(each, task, device, facts.model.casting) for key, each in sets_of(test).items()
        }
        self.examples = len(train)
        self.first = 0
        self.steps = pattern.steps_of(self.examples, offer.batch)
        if min(self.examples, pattern.examples_of(self.examples, offer.batch)) < file.min_update_examples:
            raise Refused(
                f"The site demands at least {file.min_update_examples} different examples behind each update. Start "
                "the server with a larger --batch or more local steps, or lower the site's min_update_examples."
            )
        names = sorted({*file.share_metrics} - {TRAIN_LOSS})
        logged = [each.removeprefix(PREFIX) for each in names if each not in facts.task.metric_goals]
        self.logged = [] if pattern.privacy else logged
        shared = [
            each for each in names if each in facts.task.metric_goals and self._examples_of(each) >= file.min_examples
        ]
        self.metrics = SharedMetrics.probe(load_task(ref), task, facts.task.sums, shared)
        if pattern.privacy:
            self.metrics.drop_unused_sums()
        self.buffers = ModelBuffers(self.model, running, name)
        self.watcher = ParameterWatcher(self.model, self.params, name)
        self.buffers.begin()

        optimizer = build_optimizer(task, Parameters(self.params))
        if offer.layers not in ("", describe_layers(self.model, optimizer)):
            raise Refused(
                "The site's layers or optimizer differ from the server's, for example in a dropout rate or the "
                "optimizer's class. Use the same task options for them."
            )
        download = make_compression(pattern.compress_values, self.params, (), offer.seed)
        buffers = {n: buffer for n, buffer in self.model.named_buffers() if n in running}
        self.global_model = GlobalModel(self.params, buffers, optimizer, download)
        compression = make_compression(pattern.compress, self.params, self.withheld, offer.seed, pattern.rounds)
        self.upload = UploadChain(
            pattern.privacy, compression, lambda updates, _: self.zero_withheld(updates, self.withheld)
        )
        self.training = ClientTrainer(
            task=task,
            model=self.model,
            global_model=self.global_model,
            optimizer=optimizer,
            load=self._load,
            batch=offer.batch,
            accumulate=options.accumulate,
            precision=precision_for(options.autocast, device),
            seed=offer.seed,
            weigher=LossWeigher.for_training(task, pattern, facts),
            least_examples=facts.findings.least_examples,
            check_writes=self._check_writes,
        )
        self.mechanism: Mechanism | None = None
        if pattern.privacy.level == "example":
            rate = example_rate(self.examples, offer.batch)
            method = FederatedFacts.of(facts).per_example_method
            self.mechanism = mechanism = pattern.privacy.budget.calibrate(rate, pattern.rounds * self.steps)
            self.training = with_dp_sgd(self.training, pattern.privacy.clip, method, lambda _: mechanism)

    def _preflight(self, ref: TaskRef, data: SiteData) -> Facts:
        """Run the simulator's checks with this site as the only client. They use a task instance of their own."""
        offer = self.offer
        file = self.file
        task = data.task
        self.samples = samples_of(data.train)
        object.__setattr__(task, "data", lambda: (data.train, data.test))
        names = ("rounds", "local_epochs", "local_steps", "privacy", "recompute", "autocast")
        pattern_options = {name: getattr(self.pattern, name) for name in names}
        batch = min(offer.batch, len(data.train))
        pattern_options["accumulate"] = count_microbatches(batch, offer.batch, self.pattern.step_options.accumulate)
        config = Config(
            task=ref, pattern="federated", batch=batch, seed=offer.seed, dtype=offer.dtype, device=file.device
        )
        check_no_sampler(task)
        check_no_after_update(task)
        with TaskLog().recording(0.0 if self.pattern.privacy else 1.0) as log:
            facts = preflight(PreflightRequest(task, Federated(clients=1, stack="off", **pattern_options), config))
        reject_per_example(task, facts.task.sums, "at a real site")
        self._logged_in_trial = {name for name, _, _ in log.entries}
        known = [*facts.task.metric_goals, TRAIN_LOSS, *(PREFIX + name for name in sorted(self._logged_in_trial))]
        for metric in file.share_metrics:
            if metric not in known and not metric.startswith(PREFIX):  # a later step may log further names
                raise UnknownName.of("metric in share_metrics:", metric, known)
        return facts

    def _examples_of(self, metric: str) -> int:
        """Return the size of the validation set on which ``metric`` is computed."""
        first = next(iter(self.test_batches.values()))
        set_name, slash, _ = metric.partition("/")
        batches = self.test_batches.get(set_name, first) if slash else first
        return len(batches.dataset)

    def _check_model(self, running: Collection[str]) -> None:
        ours = describe_model(self.model)
        theirs = self.offer.model or describe_model(self.model)
        for name in dict.fromkeys([*theirs, *ours]):
            here = ours.get(name)
            there = theirs.get(name)
            if here is None or there is None or _layout(here) != _layout(there):
                # The site's shapes and names can come from its records, as the size of a vocabulary does.
                where = "a tensor that the server lacks" if there is None else repr(name)
                reason = f"The site's model differs from the server's in {where}. The details stay at the site."
                raise Refused(
                    f"The site's model differs from the server's: {name!r} is {_layout(here)} at the site and "
                    f"{_layout(there)} at the server. Use the same task options for the model.",
                    reason if self.pattern.privacy else "",
                )
            is_sent = here.trainable or name in running
            if not is_sent and abs(here.checksum - there.checksum) > CHECKSUM_TOLERANCE * here.magnitude:
                raise Refused(
                    f"The site's model differs from the server's: {name!r} is never trained or sent, but has other "
                    "values at the site. Use the same pretrained weights and constants."
                )

    def _compare_encodings(self, data: SiteData) -> Agreement:
        try:
            agreement = Agreement(data, self.model, self.offer, self.file.knows_other_sites, bool(self.pattern.privacy))
        except NotComparable as error:
            raise Refused(error.message) from None
        if agreement.refusal:
            raise Refused(agreement.refusal)
        return agreement

    def _withheld_tensors(self, running: Collection[str]) -> list[str]:
        aliases: dict[str, Any] = {}
        for name, first in first_names(self.model).items():
            aliases.setdefault(first, []).append(name)
        return [name for name in self.file.withheld(aliases) if name in self.params or name in running]

    def ready(self, keyed_encodings: dict[str, encodings.Digests]) -> Ready:
        pattern = self.pattern
        weight = 1.0
        if pattern.secure and not pattern.privacy:
            some = np.arange(min(self.examples, self.offer.batch))
            weight = count_examples(self.task, self.batches(some)) / len(some) or 1.0
        examples = 0 if pattern.privacy.level == "client" else self.examples
        return Ready(
            examples=examples,
            weight_per_example=weight,
            running=list(self.global_model.running),
            withheld=self.withheld,
            shares_loss=self.shares_loss,
            metrics=self.metrics.inputs,
            sums=dict(self.metrics.shapes) if any(self.metrics.inputs.values()) else {},
            encodings=keyed_encodings | self.agreement.confirmation(),
            is_verified=self.agreement.is_verified,
            saves_model=bool(self.file.model_dir),
            logged=self.logged,
        )

    def warnings(self) -> Iterator[str]:
        """Yield what the site's operator should know about this run."""
        yield from self.facts.findings.warnings
        yield from self.agreement.warnings()
        yield from self._epoch_warnings
        if find_hook(self.task, "state_dict") is not None:
            yield "A site does not save the task's state_dict, so a restart of the site resets that state."
        for name in sorted({*self.logged} - self._logged_in_trial):
            yield f"share_metrics has {PREFIX}{name}, but the trial step did not log {name!r}. Check the spelling."
        if None in self.schemas and self.pattern.privacy:
            yield INFERRED_TYPES
        if self.file.budget is not None and self.metrics.inputs:
            yield (
                f"The privacy budget does not cover the shared metrics ({', '.join(self.metrics.inputs)}). They are "
                "exact, so the validation records are not protected. Remove them from share_metrics to withhold them."
            )
        for metric, sums in self.metrics.inputs.items():
            if self.metrics.size(metric) > 2:
                yield f"Sharing {metric} sends all {self.metrics.size(metric):,} sums and counts of {', '.join(sums)}."
        if 0 < self.pattern.secure.threshold < MIN_SECURE_CLIENTS and self.file.secure_threshold is None:
            yield "A secure sum may have only two sites, which can read each other's update. Set secure_threshold."

    @property
    def shares_loss(self) -> bool:
        return TRAIN_LOSS in self.file.share_metrics and not self.pattern.privacy

    def receive(self, tensors: bytes, number: int | None = None) -> None:
        """Load the global model for round ``number``, or for an evaluation, for which it is never compressed."""
        model = self.global_model
        compression = None if number is None else model.compression
        unpack(tensors, model.tensors, compression, number=number or 0)
        with torch.no_grad():
            model.set_start()

    def train(self, request: Train, residuals: bytes) -> tuple[Update, bytes]:
        """Train from the received model. Return the update and the error-feedback residuals for the next round."""
        compression = self.upload.compression
        number = request.number
        unsent = None if compression is None else compression.unsent
        if unsent is not None and residuals:
            unsent.load([{str(number): safetensors.torch.load(residuals)}], [number])
        self.first = request.first_example
        set_progress(self.task, step=request.round, epoch=request.round)
        self.epochs.move_to(request.round)
        client = Client(number, self.first + np.arange(self.examples), self.training, self.upload)
        local_options = options_of(self.training.optimizer)
        options = [_merged(mine, theirs) for mine, theirs in zip(local_options, request.options, strict=True)]
        with autocasting_grouped_products(self.facts.model.casts_grouped_products):
            sent = client.reply(RoundRequest(request.round, self.steps, options, self.pattern.prox))
        set_progress(self.task, step=request.round + 1, epoch=request.round + 1)
        if not sent.clients:
            return Update(request.round), residuals
        named = {name: update[0] for name, update in zip(self.params, sent.updates, strict=True)}
        tensors = pack({**named, **self.global_model.running}, compression, self.withheld)
        logged = {name: sums for name, sums in sent.logged.get(number, {}).items() if name in self.logged}
        update = Update(request.round, tensors, sent.losses[0] if self.shares_loss else 0.0, sent.weights[0], logged)
        return update, b"" if unsent is None else pack(unsent.state()[str(number)])

    def evaluate(self) -> Metrics:
        """Return the validation metrics of the received model that the site shares."""
        if not self.metrics.inputs:
            return Metrics({})
        totals = MetricTotals(self.task, self.facts.task.sums)
        with autocasting_grouped_products(self.facts.model.casts_grouped_products):
            for set_name, batches in self.test_batches.items():
                examples = np.arange(len(batches.dataset))
                for sums, _ in evaluate_examples(self.training, self.facts, self.buffers, batches, examples):
                    totals.add(sums, set_name)
        return Metrics({name: self.metrics.pack(name, totals, self._examples_of(name)) for name in self.metrics.inputs})

    @functools.cached_property
    def why_diverged(self) -> str:
        """The likely cause of a non-finite update. It may point to a record, so it is only for the site's operator."""
        for index in range(self.examples):
            if missing := self.batches.missing(self.batches(np.array([index]))):
                return f"Training diverged. In training example {index}, {missing}"
        return "Training diverged. Check the data for extreme values, or ask for a lower learning rate."

    def _load(self, indices: Indices) -> Any:
        return self.batches(indices - self.first)

    def zero_withheld(self, updates: ClientUpdates, withheld: Collection[str]) -> ClientUpdates:
        for name, update in zip(self.params, updates.updates, strict=True):
            if name in withheld:
                update.zero_()
        return updates

    def _check_writes(self) -> None:
        self.watcher.check(1)
        if late := self.buffers.after_step():
            raise late_buffer_error(
                late[0], 1, self.task, "the buffers that sites send were determined before training"
            )


def _layout(info: TensorInfo | None) -> str:
    return "missing" if info is None else f"{'trainable' if info.trainable else 'fixed'} {info.dtype} {info.shape}"


def _merged(own: Mapping[str, Any], received: Mapping[str, Any]) -> dict[str, Any]:
    """Apply the server's hyperparameters to those of a parameter group, keeping the types of the own values."""
    result = dict(own)
    for name in own.keys() & received.keys():
        value = own[name]
        if isinstance(value, tuple):
            result[name] = tuple(received[name])
        elif isinstance(value, torch.Tensor):
            result[name] = value.new_tensor(received[name])
        else:
            result[name] = received[name]
    return result
