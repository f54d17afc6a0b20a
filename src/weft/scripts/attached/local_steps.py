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
from weft.engine.training.collected_gradients import assign_gradients
from weft.engine.training.optimizers.outer_optimizer import Outer
from weft.engine.training.traffic_meter import Meter
from weft.errors import Incompatible
from weft.patterns.gossip.mixing import Mixing
from weft.patterns.gossip.pattern import Gossip
from weft.patterns.local_sgd.pattern import LocalSGD
from weft.scripts.attached.hooks import Hook
from weft.scripts.attached.lockstep import Call, Position
from weft.scripts.attached.training import Training
from weft.scripts.checksums import checksum_of_samples
from weft.scripts.periodic_exchange import checksum_of_trained, periodic_exchange
from weft.scripts.script_model import GradientWeight, ScriptModel


class LocalTraining(Training):
    optimizers_differ = True

    def start(self) -> None:
        self.weight = GradientWeight()
        self.replica = replica = ScriptModel(self.model, self.config, self.facts, self.link, self.recorder.emit)
        pattern = replica.ctx.pattern
        assert isinstance(pattern, LocalSGD | Gossip)
        self.exchange = exchange = periodic_exchange(replica, self.recorder.rendezvous)
        self._meter = Meter({WORLD: self.link, **replica.ctx.groups}, replica.background_groups)
        outer = exchange.outer if isinstance(exchange, Mixing) else exchange
        self.outer_optimizer = None if outer is None else outer.optimizer
        replica.step = self.lockstep.steps
        #: The exchange works on the change since its last round, so it has to know when weights are loaded.
        self._has_anchor = pattern.outer != Outer() or pattern.compress != NONE or bool(replica.background_groups)
        self._expected: float | None = None  # a checksum of the parameters, taken where a load is likely
        self._was_rebased = False
        self._untrained: list[float] = []  # checksums of the parameters before the first step
        self._mark_equal()
        self._has_left = False  # the script left the loader with `break`
        for module in self.modules:
            self.handles.append(module.register_state_dict_pre_hook(Hook(self._before_use)))
            self.handles.append(module.register_load_state_dict_pre_hook(Hook(self._expect_load)))

    def _mark_equal(self) -> None:
        self._equal_at = self.lockstep.steps  # the step at which all workers last had the same model
        self._expect_load()

    def _expect_load(self, *unused: Any) -> None:
        if self._has_anchor and self._expected is None:
            self._expected = checksum_of_samples(self.replica.params.values())

    def _follow_load(self) -> None:
        """If the script has loaded new weights, make them the baseline from which parameter deltas are measured."""
        if self._expected is not None and self._expected != checksum_of_samples(self.replica.params.values()):
            self.exchange.rebase()
            self._was_rebased = True
        self._expected = None

    def _before_exchange(self) -> None:
        self._follow_load()
        if self._has_anchor and self.exchange.is_global and any(all_gather_object(self.link, self._was_rebased)):
            self.exchange.average_anchors()
        self._was_rebased = False

    def check_not_trained_by_hand(self) -> None:
        self._untrained.append(checksum_of_trained(self.replica))
        if len(self._untrained) >= 3 and len({*self._untrained[-3:]}) == 3:  # one change may be an initialization
            raise Incompatible(
                "The script changes the model's parameters without calling step() on a prepared optimizer. The "
                f"{self.config.pattern} pattern averages the workers' models only after optimizer steps, so they "
                "would never be averaged. Replace the handwritten update with torch.optim.SGD or an Optimizer "
                "subclass, and pass that optimizer to run.prepare."
            )

    def add_optimizer(self, optimizer: Optimizer) -> None:
        super().add_optimizer(optimizer)
        if len(self.stepping) > 1 and self.exchange.rule_before_step:
            raise Incompatible(
                f"rule={self.exchange.rule_before_step} runs before the optimizer step and supports only one "
                "optimizer, but the script has several. Use rule=atc."
            )

    def set_factor(self, factor: float) -> None:
        super().set_factor(factor)
        self.weight.set(factor, self.replica.params.values())

    def before_step(self, optimizer: Optimizer) -> None:
        self._follow_load()
        self.replica.check_none_thawed()
        self._has_left = False
        if self.completes_step(optimizer):
            if self.exchange.is_due(self.lockstep.steps + 1):
                own_buffers = self.buffer_check.checksum(self.lockstep.steps // int(self.exchange.every))
                self.buffer_check.compare(self.lockstep.agree(Call.AVERAGE, own_buffers))
            own = self.replica.gradients()
            if (update := self.exchange.gradients(own)) is not own:
                assign_gradients(update, self.replica.params)

    def after_step(self) -> None:
        self.replica.step = self.lockstep.steps
        meets = self.exchange.is_global and self.exchange.is_due(self.lockstep.steps)
        if meets:
            self._before_exchange()
        self.exchange.after_step(self.replica.step)
        self._report.exchange_s += self.replica.report.exchange_s  # the wait for a round in the background
        if meets and self.exchange.is_averaged:
            self._mark_equal()

    def reconcile(self, positions: Sequence[Position]) -> bool:
        own = positions[self.link.rank]
        first = next((call for call in (Call.AVERAGE, Call.WHOLE) if any(p.call is call for p in positions)), None)
        asking = [each for each in positions if each.call is first]
        if not asking or any(each.batches < asking[0].batches for each in positions if each.call is not first):
            self.lockstep.require_same_call(positions)
        if own.call is Call.AVERAGE:
            return True
        while self.lockstep.steps < max(each.steps + (each.call is Call.AVERAGE) for each in positions):
            self.exchange.gradients(self.replica.no_gradients())
            self.finish_step()
        if first is Call.WHOLE:
            self._average()
        return first in (None, own.call)

    def leave_pass(self, steps_before: int) -> None:
        super().leave_pass(steps_before)
        self._has_left |= self.lockstep.steps > steps_before

    def begin_pass(self) -> int:
        if (steps := super().begin_pass()) == self._equal_at:
            self.check_equal()
        return steps

    def end_pass(self, steps_before: int) -> None:
        super().end_pass(steps_before)
        if self.lockstep.steps > steps_before:
            every, steps = self.exchange.every, self.lockstep.steps - steps_before
            if isinstance(every, int) and every > steps and not steps_before:
                self.recorder.warn(
                    f"every={every} is more than the {steps} step{'s' * (steps != 1)} of an epoch. Weft always "
                    "averages a script's models at the end of an epoch, so they will be averaged once per epoch."
                )
            self._average()

    def sync(self) -> None:
        self.lockstep.agree(Call.SYNC)
        self._average()

    def _average(self) -> None:
        if self._equal_at == self.lockstep.steps:
            return
        self._before_exchange()
        self.exchange.average()
        self._mark_equal()

    def before_forward(self, module: nn.Module) -> None:
        if self.evaluates and not module.training and any(p.requires_grad for p in module.parameters()):
            self._before_use()

    def _before_use(self, *unused: Any) -> None:
        """Average the workers' models before the script evaluates the model or calls ``state_dict()``.

        This is needed if the script left its training loop with ``break``, which skips the averaging at the end of the
        epoch. Inside the training loop, this only warns, because the other workers may be several steps ahead.
        """
        if self._equal_at == self.lockstep.steps or self.replica.local_model is not None:
            return
        if self._has_left:
            self.lockstep.agree(Call.WHOLE)
        else:
            self.recorder.warn(
                "The script evaluates or saves one worker's local model between two averaging rounds. To use the "
                "averaged model, first call run.sync() on all workers."
            )

    def exchange_state(self) -> tuple[dict[str, Any], dict[str, Any]]:
        self._before_exchange()
        if self.exchange.is_global:
            self.exchange.average()
            self._mark_equal()
        self.exchange.flush()
        return self.exchange.state(), self.exchange.own_state()

    def load_exchange(self, resume: Resume) -> None:
        self.replica.step = self._equal_at = resume.step
        self._expected, self._was_rebased = None, False
        self.replica.buffers.begin()
        self.exchange.announce_model()
        self.exchange.load(resume)
        if self.replica.local_model is not None:
            self._equal_at = -1

    def after_checkpoint(self) -> None:
        self.replica.restore_local_model()
        self._expect_load()

    def close(self) -> None:
        super().close()
        self.exchange.close()
        self.weight.set(1.0, ())
