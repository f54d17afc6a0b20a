"""A script under `localsgd` or `gossip`: each worker steps by its own gradients, and now and then they average their models.

Between two exchanges nobody talks. So a step that one worker skips (GradScaler) is skipped by it alone; when it next hears from the others, it counts as one that did
not move the model.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from weft.errors import Incompatible
from weft.patterns.context import Resume
from weft.patterns.gossip.mixing import Mixing
from weft.patterns.gossip.pattern import Gossip
from weft.patterns.local_sgd.pattern import LocalSGD
from weft.patterns.local_sgd.periodic_averaging import PeriodicMean
from weft.patterns.training.collected_gradients import put_back
from weft.scripts.lockstep import Call, Position
from weft.scripts.script_model import GradientWeight, ScriptModel
from weft.scripts.training import Hook, Training


class LocalTraining(Training):
    optimizers_differ = True

    def start(self) -> None:
        self.weight = GradientWeight()
        self.replica = replica = ScriptModel(self.model, self.config, self.facts, self.link, self.recorder.tell)
        pattern = replica.ctx.pattern
        self.exchange: PeriodicMean | Mixing
        if isinstance(pattern, LocalSGD):
            self.exchange = PeriodicMean(replica, pattern.every, pattern.outer, 0, None, 1, pattern.compress)
        else:
            assert isinstance(pattern, Gossip)
            self.exchange = Mixing(replica, pattern)
        replica.step = self.lockstep.steps
        self._equal_at = replica.step  # the step at which all last had one model
        self._has_left = False  # the loader, by `break`
        for module in self.modules:
            self.handles.append(module.register_state_dict_pre_hook(Hook(self._before_use)))

    def add_optimizer(self, optimizer: Optimizer) -> None:
        super().add_optimizer(optimizer)
        if len(self.stepping) > 1 and isinstance(self.exchange, Mixing) and self.exchange.rule in ("dpsgd", "tracking"):
            raise Incompatible(
                f"rule={self.exchange.rule} comes before the step of one optimizer, and the script has several: use rule=atc."
            )

    def set_factor(self, factor: float) -> None:
        super().set_factor(factor)
        self.weight.set(factor, self.replica.params.values())

    def before_step(self, optimizer: Optimizer) -> None:
        self.check_ready()
        self.replica.check_none_thawed()
        self._has_left = False
        if self.completes_step(optimizer):
            if self._is_due():
                self.lockstep.agree(Call.AVERAGE)
            own = self.replica.gradients()
            if (update := self.exchange.gradients(own)) is not own:
                put_back(update, self.replica.params)

    def _is_due(self) -> bool:
        """Whether workers exchange in the step that comes."""
        if isinstance(self.exchange, Mixing):
            return (self.lockstep.steps + 1) % self.exchange.every == 0
        return self.exchange.since + 1 == self.exchange.every

    def after_step(self) -> None:
        self.replica.step = self.lockstep.steps
        self.exchange.parameters(self.replica.step)
        if isinstance(self.exchange, PeriodicMean) and not self.exchange.since:
            self._equal_at = self.replica.step

    def reconcile(self, positions: Sequence[Position]) -> bool:
        own = positions[self.link.rank]
        first = next((call for call in (Call.AVERAGE, Call.WHOLE) if any(p.call is call for p in positions)), None)
        asking = [each for each in positions if each.call is first]
        if not asking or any(each.batches < asking[0].batches for each in positions if each.call is not first):
            self.lockstep.insist(positions)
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
                    f"every={every} is more than the {steps} steps of an epoch, at whose end the workers of a script always average."
                )
            self._average()

    def sync(self) -> None:
        self.lockstep.agree(Call.SYNC)
        self._average()

    def _average(self) -> None:
        if self._equal_at == self.lockstep.steps:
            return
        self._equal_at = self.lockstep.steps
        if isinstance(self.exchange, Mixing):
            self.exchange.take_mean(1 / self.link.world)
        else:
            self.exchange.flush()

    def before_forward(self, module: nn.Module) -> None:
        if self.evaluates and not module.training and any(p.requires_grad for p in module.parameters()):
            self._before_use()

    def _before_use(self, *unused: Any) -> None:
        """The script evaluates or saves. If the loop has ended, the others are soon there to average; within it they may be steps ahead."""
        if self._equal_at == self.lockstep.steps or self.replica.own is not None:
            return
        if self._has_left:
            self.lockstep.agree(Call.WHOLE)
        else:
            self.recorder.warn(
                "the script evaluates or saves one worker's own model, between two averages. For the model of all, call run.sync() on all workers before."
            )

    def exchange_state(self) -> tuple[dict[str, Any], dict[str, Any]]:
        self.exchange.flush()
        if isinstance(self.exchange, PeriodicMean):
            self._equal_at = self.lockstep.steps
        return self.exchange.state(), self.exchange.own_state()

    def load_exchange(self, resume: Resume) -> None:
        self.replica.step = self._equal_at = resume.step
        self.replica.buffers.begin()
        if isinstance(self.exchange, Mixing) and self.exchange.compressed is not None:
            self.exchange.take_mean(float(self.link.rank == 0))  # neighbours know the model from before it was loaded
        self.exchange.load(resume)
        if self.replica.own is not None:
            self._equal_at = -1

    def go_on(self) -> None:
        self.replica.go_on_from_own()

    def close(self) -> None:
        super().close()
        self.weight.set(1.0, ())
