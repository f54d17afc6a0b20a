"""Local SGD and gossip for unmodified scripts: when the workers exchange their models.

A script may evaluate or save its model at any time, often on rank 0 alone. To give it the averaged model there, the
workers synchronize at a barrier before each collective, evaluation, save and training forward pass that follows a
backward pass. At the barrier, they exchange a few bytes that say what each is about to do. If any worker needs the
averaged model, all of them run an averaging round.

Scheduled rounds also run at the next forward pass, and not in ``optimizer.step()``. They therefore stay aligned if one
worker skips a step, as GradScaler does, and if a model has several optimizers.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from enum import IntEnum

import torch
from torch.autograd.grad_mode import _unsafe_preserve_version_counter
from torch.nn.parallel import DistributedDataParallel

from weft.comm.link import Link
from weft.engine.facts import Facts
from weft.errors import Incompatible, PeerLost
from weft.internals.ddp import LOCAL_MODELS
from weft.scripts.ddp.comm_hooks import CommHook
from weft.scripts.periodic_exchange import checksum_of_trained, periodic_exchange

EVERY_STEP = 10  # consecutive steps with an extra round, after which Weft warns
NOT_AVERAGED = (
    "The script evaluates or saves one worker's local model, which differs from the workers' average. Weft can average "
    "the models only between optimizer.step() and the next forward pass with gradients. Evaluate under "
    "torch.no_grad(), and call model.eval() or state_dict() before that forward pass."
)


class Reason(IntEnum):
    """The operation that a worker is about to start when it reaches the barrier."""

    TRAIN = 0  # it starts a training forward pass
    COLLECTIVE = 1  # it calls a collective of the script's own process group
    USE = 2  # it evaluates, saves or loads a model
    LEAVE = 3  # it exits, or calls something that only some workers call


class LocalModel(CommHook):
    """A model that each worker trains on its own.

    Attributes:
        has_stepped: Whether this worker's optimizer has stepped since the last barrier.
        has_step: Whether any worker has taken a step that the exchange has not counted yet.
        is_averaged: Whether all workers had the same model after the last step that the exchange counted.
        is_loaded: Whether the script may have loaded other weights since that step.
    """

    def start(self, ddp: DistributedDataParallel, facts: Facts) -> None:
        LOCAL_MODELS.require()
        self.exchange = periodic_exchange(self.replica, self.recorder.rendezvous)
        if self.exchange.rule_before_step or self.exchange.every == "epoch":
            option = f"rule={self.exchange.rule_before_step}" if self.exchange.rule_before_step else "every=epoch"
            raise Incompatible(
                f"{option} is not supported for an unmodified script, whose epochs and steps Weft does not control. "
                "Choose another value, or use weft.attach()."
            )
        ddp.broadcast_buffers = False  # they are averaged with the parameters
        self.has_stepped = False
        self.has_step = False
        self.is_averaged = True
        self.is_loaded = True
        self.roots = {id(ddp.module), id(getattr(ddp.module, "_orig_mod", ddp.module))}  # torch.compile wraps a model
        self.modules = {id(m) for m in ddp.module.modules() if any(p.requires_grad for p in m.parameters())}
        self._untrained = set[float]()  # checksums of the parameters before the first optimizer step

    def after_step(self) -> None:
        super().after_step()
        self.has_stepped = True

    def after_backward(self) -> None:
        super().after_backward()
        if self.replica.step or self.differs:
            return
        self._untrained.add(checksum_of_trained(self.replica))
        if len(self._untrained) > 2:  # one change may be an initialization
            raise Incompatible(
                "The script updates its parameters by hand or from master copies, so Weft cannot average the workers' "
                "models. Pass the model's own parameters to a torch.optim optimizer, or use --pattern allreduce."
            )

    def close(self) -> None:
        self.exchange.close()
        super().close()

    @property
    def differs(self) -> bool:
        return self.has_stepped or self.has_step or not self.is_averaged

    def advance(self) -> None:
        """Count the latest step, and exchange the models if a round is due."""
        replica = self.replica
        exchange = self.exchange
        if self.is_loaded and not self.has_step:
            exchange.rebase()
            exchange.announce_model()
        elif self.has_step:
            replica.follow_buffers()
            exchange.gradients(replica.no_gradients())
            replica.step += 1
            exchange.after_step(replica.step)
            self.is_averaged = exchange.is_averaged
        self.has_step = self.is_loaded = False

    def average(self) -> bool:
        """Give all workers the same model. Return True if that took an extra round."""
        if self.has_step:
            self.advance()
        if self.is_averaged:
            return False
        self.exchange.average()
        self.is_averaged = True
        return True


class AveragingCoordinator:
    """Coordinates the local models of one worker with those of the others."""

    def __init__(self, link: Link, warn: Callable[[str], None], after_round: Callable[[], None]) -> None:
        self.link = link
        self.warn = warn
        self.after_round = after_round
        self.models: list[LocalModel] = []
        self.is_open = False  # a backward pass has ended, and no training forward pass has begun since
        self.is_busy = False
        self._extra_rounds = (0, 0)  # the step of the latest one, and how many consecutive steps have had one

    def before_training(self, model: LocalModel) -> None:
        model.is_used = True
        self.barrier(Reason.TRAIN, model)
        if model.has_step or model.is_loaded:
            with self._exchanging(model):
                model.advance()

    def before_use(self, model: LocalModel) -> None:
        if model.differs and not self.is_busy:
            try:
                self.barrier(Reason.USE, model)
            except PeerLost:  # a local model is better than no checkpoint
                self.warn("Another worker has exited, so the script evaluates or saves one worker's local model.")
                return
            if model.differs:
                self.warn(NOT_AVERAGED)

    def barrier(self, reason: Reason, model: LocalModel | None = None) -> None:
        """Wait until the other workers can follow this one, and average the models that any of them asks for."""
        models = self.models
        while self.is_open and not self.is_busy:
            rows = torch.zeros(self.link.world, 2 + 2 * len(models), dtype=torch.float32, device="cpu")
            rows.numpy()[self.link.rank] = (
                reason,
                models.index(model) if model else -1,
                *(flag for m in models for flag in (m.has_stepped, m.is_loaded)),
            )
            self.is_open = False  # a signal handler may save the model during this call, or after it has failed
            self.link.all_reduce([rows])
            self.is_open = True
            reasons, numbers, *flags = rows.T.tolist()
            for each, stepped, loaded in zip(models, flags[::2], flags[1::2], strict=True):
                each.has_stepped = False
                each.has_step = each.has_step or any(stepped)
                each.is_loaded = any(loaded)
            wanted = {int(number) for why, number in zip(reasons, numbers) if why == Reason.USE}
            is_unanimous = len({*zip(reasons, numbers)}) == 1
            if Reason.LEAVE in reasons or not (wanted or is_unanimous):
                wanted = set(range(len(models)))
                self.is_open = False
            elif not wanted:
                self.is_open = reason != Reason.TRAIN
            for number in sorted(wanted):
                self._average(models[number])
            if reason == Reason.USE or not wanted:
                return

    def _average(self, model: LocalModel) -> None:
        with self._exchanging(model):
            is_extra = model.average()
        self.after_round()
        if is_extra:
            step, count = self._extra_rounds
            self._extra_rounds = model.replica.step, count + 1 if model.replica.step <= step + 1 else 1
            if self._extra_rounds[1] == EVERY_STEP * len(self.models):
                self.warn(
                    "The script evaluates, saves or copies its model in every step, so Weft averages the models in "
                    "every step and saves no communication. Call model.eval() and state_dict() less often."
                )

    @contextlib.contextmanager
    def _exchanging(self, model: LocalModel) -> Iterator[None]:
        """Leave the modes that the script may be in, and keep any autograd graph of the model usable."""
        parameters = tuple(model.replica.params.values())
        self.is_busy = True
        try:
            with (
                torch.inference_mode(False),
                torch.no_grad(),
                torch.autocast(parameters[0].device.type, enabled=False),
                _unsafe_preserve_version_counter(parameters),
            ):
                yield
        except BaseException:
            self.is_open = False  # the workers are no longer at the same call
            raise
        finally:
            self.is_busy = False
