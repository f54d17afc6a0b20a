"""The `localsgd` and `gossip` patterns for scripts: workers step locally and average their models periodically.

Workers do not communicate between two exchanges, so a step that GradScaler skips is skipped on that worker only. At the
next synchronization, it is counted as a step that did not change the model.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from weft.codecs.spec import NONE
from weft.comm.link import WORLD, all_gather_object
from weft.engine.context import Resume
from weft.engine.gradients.collected_gradients import assign_gradients
from weft.engine.optimizers.outer_optimizer import Outer
from weft.errors import Incompatible
from weft.patterns.gossip.mixing import Mixing
from weft.patterns.gossip.pattern import Gossip
from weft.patterns.local_sgd.pattern import LocalSGD
from weft.patterns.local_sgd.periodic_averaging import PeriodicAveraging
from weft.scripts.attached.batch_accounting import is_evaluating
from weft.scripts.attached.hooks import Hook
from weft.scripts.attached.lockstep import Call, Position
from weft.scripts.attached.strategy import PatternState, Strategy, check_equal_models
from weft.scripts.attached.training_setup import Setup
from weft.scripts.checksums import checksum_of_samples
from weft.scripts.periodic_exchange import checksum_of_trained, periodic_exchange
from weft.scripts.script_model import GradientWeight, ScriptModel


class LocalState(PatternState):
    """The relation between this worker's model and the shared one.

    Some exchanges work on the change since their last round. If the script loads weights, their baseline, the anchor,
    has to move too. A load is detected by a checksum, which is taken wherever one is likely.
    """

    optimizers_differ = True

    def __init__(self, setup: Setup, replica: ScriptModel, exchange: PeriodicAveraging | Mixing) -> None:
        super().__init__(setup)
        self.lockstep = setup.lockstep
        self.replica = replica
        self.exchange = exchange
        pattern = replica.ctx.pattern
        assert isinstance(pattern, LocalSGD | Gossip)
        self._has_anchor = pattern.outer != Outer() or pattern.compress != NONE or bool(replica.background_groups)
        self._expected: float | None = None  # the checksum of the parameters before a possible load
        self._was_rebased = False
        self._mark_equal()

    @property
    def is_equal(self) -> bool:
        """Whether no step was taken since all workers last had the same model."""
        return self._equal_at == self.lockstep.steps

    def _mark_equal(self) -> None:
        self._equal_at = self.lockstep.steps
        self.expect_load()

    def expect_load(self, *unused: Any) -> None:
        if self._has_anchor and self._expected is None:
            self._expected = checksum_of_samples(self.replica.params.values())

    def follow_load(self) -> None:
        """If the script has loaded new weights, make them the baseline from which parameter deltas are measured."""
        if self._expected is None:
            return
        if self._expected != checksum_of_samples(self.replica.params.values()):
            self.exchange.rebase()
            self._was_rebased = True
        self._expected = None

    def _before_exchange(self) -> None:
        self.follow_load()
        if self._has_anchor and self.exchange.is_global:
            rebased = all_gather_object(self.lockstep.link, self._was_rebased)
            if any(rebased):
                self.exchange.average_anchors()
        self._was_rebased = False

    def exchange_if_due(self) -> None:
        """Advance the exchange by the step that has just ended."""
        exchange = self.exchange
        steps = self.lockstep.steps
        self.replica.step = steps
        is_global_round = exchange.is_global and exchange.is_due(steps)
        if is_global_round:
            self._before_exchange()
        exchange.after_step(steps)
        if is_global_round and exchange.is_averaged:
            self._mark_equal()

    def average(self) -> None:
        if self.is_equal:
            return
        self._before_exchange()
        self.exchange.average()
        self._mark_equal()

    def sync(self) -> None:
        self.lockstep.agree(Call.SYNC)
        self.average()

    def exchange_state(self) -> tuple[dict[str, Any], dict[str, Any]]:
        exchange = self.exchange
        self._before_exchange()
        if exchange.is_global:
            exchange.average()
            self._mark_equal()
        exchange.flush()
        return exchange.state(), exchange.own_state()

    def load_exchange(self, resume: Resume) -> None:
        self.replica.step = resume.step
        self._equal_at = resume.step
        self._expected = None
        self._was_rebased = False
        self.replica.buffers.begin()
        self.exchange.announce_model()
        self.exchange.load(resume)
        if self.replica.local_model is not None:
            self._equal_at = -1

    def after_checkpoint(self) -> None:
        self.replica.restore_local_model()
        self.expect_load()


class LocalStrategy(Strategy):
    """A strategy that averages the models every few steps, at the end of an epoch, and before they are used."""

    state: LocalState
    has_one_model = False

    def __post_init__(self) -> None:
        super().__post_init__()
        setup = self.setup
        self._weight = GradientWeight()
        self._untrained: list[float] = []  # checksums of the parameters before the first step
        self._has_left = False  # the script left the loader with `break`

        # Start the exchange.
        replica = setup.make_replica()
        exchange = periodic_exchange(replica, self.recorder.rendezvous)
        setup.cleanup.callback(self._weight.set, 1.0, ())
        setup.cleanup.callback(exchange.close)
        replica.step = self.lockstep.steps
        self.replica = replica
        self.exchange = exchange
        self.state = LocalState(setup, replica, exchange)
        self.meets_every_step = exchange.every == 1

        # The exchange may have links and an optimizer of its own.
        links = {WORLD: setup.link, **replica.ctx.groups}
        self.timer.measure_links(links, replica.background_groups)
        outer = exchange.outer if isinstance(exchange, Mixing) else exchange
        if outer is not None:
            self.outer_optimizer = outer.optimizer

        # Notice when the script saves or loads weights.
        before_save = Hook(self._before_use)
        before_load = Hook(self.state.expect_load)
        for module in setup.modules:
            setup.track(
                module.register_state_dict_pre_hook(before_save),
                module.register_load_state_dict_pre_hook(before_load),
            )

    def add_optimizer(self, optimizer: Optimizer) -> None:
        super().add_optimizer(optimizer)
        if len(self.optimizers.stepping) > 1 and self.exchange.rule_before_step:
            raise Incompatible(
                f"rule={self.exchange.rule_before_step} runs before the optimizer step and supports only one "
                "optimizer, but the script has several. Use rule=atc."
            )

    def begin_pass(self) -> None:
        if self.state.is_equal:
            check_equal_models(self.setup, self.optimizers)

    def set_factor(self, factor: float) -> None:
        self._weight.set(factor, self.replica.params.values())

    def check_not_trained_by_hand(self) -> None:
        self._untrained.append(checksum_of_trained(self.replica))
        latest = set(self._untrained[-3:])
        if len(latest) == 3:  # one change may be an initialization
            raise Incompatible(
                "The script changes the model's parameters without calling step() on a prepared optimizer. The "
                f"{self.recorder.config.pattern} pattern averages the workers' models only after optimizer steps, so "
                "they would never be averaged. Replace the handwritten update with torch.optim.SGD or an Optimizer "
                "subclass, and pass that optimizer to run.prepare."
            )

    def before_forward(self, module: nn.Module) -> None:
        if module.training or not is_evaluating():
            return
        if any(p.requires_grad for p in module.parameters()):
            self._before_use()

    def _before_use(self, *unused: Any) -> None:
        """Average the workers' models before the script evaluates the model or calls ``state_dict()``.

        This is needed if the script left its training loop with ``break``, which skips the averaging at the end of the
        epoch. Inside the training loop, this only warns, because the other workers may be several steps ahead.
        """
        if self.state.is_equal or self.replica.local_model is not None:
            return
        if self._has_left:
            self.lockstep.agree(Call.WHOLE)
        else:
            self.recorder.warn(
                "The script evaluates or saves one worker's local model between two averaging rounds. To use the "
                "averaged model, first call run.sync() on all workers."
            )

    def before_step(self, optimizer: Optimizer) -> None:
        self.state.follow_load()
        self.replica.check_none_thawed()
        self._has_left = False
        if not self.optimizers.completes_step(optimizer):
            return

        # If this step ends a round, wait for the other workers and compare the buffers.
        steps = self.lockstep.steps
        if self.exchange.is_due(steps + 1):
            rounds = steps // int(self.exchange.every)
            own_buffers = self.buffer_check.checksum(rounds)
            checksums = self.lockstep.agree(Call.AVERAGE, own_buffers)
            self.buffer_check.compare(checksums)

        # Some gossip rules change the gradients.
        local_update = self.replica.gradients()
        update = self.exchange.gradients(local_update)
        if update is not local_update:
            assign_gradients(update, self.replica.params)

    def after_step(self) -> None:
        self.state.exchange_if_due()
        self.timer.add_exchange(self.replica.report.exchange_s)  # the wait for a round in the background

    def leave_pass(self, steps_before: int) -> None:
        if self.lockstep.steps > steps_before:
            self._has_left = True

    def end_pass(self, steps_before: int) -> None:
        steps = self.lockstep.steps - steps_before
        if steps <= 0:
            return
        every = self.exchange.every
        if steps_before == 0 and isinstance(every, int) and every > steps:
            plural = "" if steps == 1 else "s"
            self.recorder.warn(
                f"every={every} is more than the {steps} step{plural} of an epoch. Weft always "
                "averages a script's models at the end of an epoch, so they will be averaged once per epoch."
            )
        self.state.average()

    def reconcile(self, positions: Sequence[Position]) -> bool:
        lockstep = self.lockstep
        own_position = positions[lockstep.link.rank]
        request = averaging_request(positions)
        if request is None or not all_have_reached(request, positions):
            lockstep.require_same_call(positions)
        if own_position.call is Call.AVERAGE:
            return True

        # Catch up on the steps that this worker has skipped. A worker that calls AVERAGE is within one more step.
        target = max(each.steps + (each.call is Call.AVERAGE) for each in positions)
        while lockstep.steps < target:
            self.exchange.gradients(self.replica.no_gradients())
            self.finish_step()

        if request is Call.WHOLE:
            self.state.average()
        return request in (None, own_position.call)


def averaging_request(positions: Sequence[Position]) -> Call | None:
    """Return the call with which some worker asks for an average, if any. A scheduled round comes first."""
    calls = {each.call for each in positions}
    for call in (Call.AVERAGE, Call.WHOLE):
        if call in calls:
            return call
    return None


def all_have_reached(request: Call, positions: Sequence[Position]) -> bool:
    """Return True if the workers with other calls have fetched as many batches as the first one with ``request``."""
    first = next(each for each in positions if each.call is request)
    others = [each for each in positions if each.call is not request]
    return all(each.batches >= first.batches for each in others)
