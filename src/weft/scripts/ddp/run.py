"""The run of an unmodified script, which takes over the communication of its ``DistributedDataParallel`` wrappers."""

from __future__ import annotations

import contextlib
import sys
import traceback
import warnings
import weakref
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import Reducer
from torch.autograd import Variable
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves
from torch.utils.hooks import RemovableHandle

from weft.comm.link import Link, all_gather_object
from weft.cost import ring_all_reduce_bytes
from weft.engine.facts import Facts
from weft.engine.model.autograd_graph import is_in_backward_pass
from weft.errors import DeadlineExceeded, Incompatible
from weft.machine.allocator import reuse_memory_between_steps
from weft.scripts.connection import connect_later, open_model_link
from weft.scripts.ddp.comm_hooks import AllReduceHook, CommHook
from weft.scripts.ddp.deferral import POINT_TO_POINT, Deferral, blocking_methods, leaves_of_backward
from weft.scripts.ddp.example_count import ExampleCounter
from weft.scripts.ddp.interception import eager
from weft.scripts.ddp.local_models import AveragingCoordinator, LocalModel, Reason
from weft.scripts.ddp.recovery.recovery import Recovery
from weft.scripts.ddp.reducer import reduced_parameters
from weft.scripts.ddp.replica_check import ReplicaCheck, is_checked
from weft.scripts.ddp.step_clock import StepClock
from weft.scripts.hints import is_script_file
from weft.scripts.process import Process
from weft.scripts.recorder import Recorder, describe_pattern
from weft.scripts.rendezvous import Rendezvous
from weft.scripts.request import NEED_ATTACH, has_settings
from weft.scripts.script_model import facts_of, parameters_of
from weft.scripts.spec import NEEDS_A_FRAMEWORK, NEEDS_THE_HOOK

MAX_UNUSED_STEPS = 2  # a script may step its optimizer before training, to create the optimizer's state


def start(process: Process) -> DDPRun:
    return DDPRun(process, *connect_later(process))


class DDPRun:
    """One worker's part in the run of an unmodified script.

    Attributes:
        hooks: The hooks that Weft has registered with the script's wrappers, in the order of their creation.
        obstacle: What the script does that keeps Weft from taking over a wrapper, or "".
    """

    def __init__(self, process: Process, rendezvous: Rendezvous, recorder: Recorder, link: Link | None = None) -> None:
        self.process = process
        self.rendezvous = rendezvous
        self.recorder = recorder
        self.link = link
        self.world = rendezvous.world
        self.is_local = recorder.config.pattern != "allreduce"
        self.has_settings = has_settings(recorder.config)
        self.recovery: Recovery | None = None
        self.hooks: list[CommHook] = []
        self.replica_check = ReplicaCheck(process.send)
        self.coordinator: AveragingCoordinator | None = None
        self.clock = StepClock()
        self.obstacle = ""
        self.examples = ExampleCounter()
        self.in_backward = self.finished = self._has_gradients = False
        self._awaits_backward = False  # whether the autograd engine will call after_backward
        self._is_zero = False  # whether ZeroRedundancyOptimizer steps a different optimizer on each rank
        self._facts: Facts | None = None  # of the first wrapped model
        self._transport = ""
        self._unmanaged = weakref.WeakKeyDictionary[nn.Module, int]()  # the bytes that torch's reducer sends per step
        self._probe: RemovableHandle | None = None
        self._deferral: Deferral | None = None
        process.on_log = recorder.log
        process.end_first()

    # -- wrappers

    def before_wrapping(self) -> None:
        if self.coordinator is not None:
            self.coordinator.barrier(Reason.LEAVE)

    def adopt(self, ddp: DistributedDataParallel) -> None:
        """Take over a new wrapper. All workers call this together, unless the wrapper is for a subgroup."""
        config = self.recorder.config
        spec = self.process.spec
        self._check_needs_no_attach()
        keeps_reducer = spec is not None and spec.keeps_ddp_reducer
        if keeps_reducer and self.has_settings:  # those of weft.patch_ddp(), which the launcher does not know
            raise Incompatible(NEEDS_THE_HOOK)
        self._remove_probe()
        why = why_not_adopted(ddp, self.world)
        self.obstacle = why or self.obstacle
        facts = facts_of(ddp.module, config, self.rendezvous.hosts, checks=self.has_settings and not why)
        self._facts = self._facts or facts
        if not (why or self.is_local):
            self.replica_check.add(ddp)
        if not self.process.has_deadline and not why:
            self._use_timeout_of(ddp)
        is_best_left_to_torch = keeps_reducer or ddp.device.type != "cpu" or self.rendezvous.uses_only_torch
        if why or self.world == 1 or (is_best_left_to_torch and not self.has_settings):
            self._unmanaged[ddp] = 0 if why else ring_all_reduce_bytes(facts.model.trainable_bytes, self.world)
            return
        self._retire_hooks(ddp)
        link = open_model_link(self.rendezvous, config, facts.model, ddp.device)
        kind = LocalModel if self.is_local else AllReduceHook
        self.hooks.append(kind(ddp, facts, link, self.recorder, self._await_end_of_backward, lambda: self.in_backward))
        self._transport = link.transport
        self.process.send({"has_hook": True})
        self._watch_links()

    def _use_timeout_of(self, ddp: DistributedDataParallel) -> None:
        with contextlib.suppress(AttributeError, RuntimeError):  # a custom backend may have no options
            timeout = ddp.process_group._get_backend(ddp.device).options._timeout
            self.rendezvous.deadline_s = timeout.total_seconds()
            self.process.send({"deadline_s": timeout.total_seconds()})

    def _check_needs_no_attach(self) -> None:
        """Raise Incompatible if an option of the run works only with ``weft.attach()``."""
        config = self.recorder.config
        spec = self.process.spec
        if config.pattern in NEED_ATTACH or (spec is not None and spec.trial is not None):
            option = f"--pattern {config.pattern}" if config.pattern in NEED_ATTACH else "--check-equivalence"
            raise Incompatible(
                f"{option} needs a script that calls weft.attach(), but this one uses DistributedDataParallel. Remove "
                "the option, or convert the script (docs/attach.md)."
            )

    def _retire_hooks(self, ddp: DistributedDataParallel) -> None:
        """Remove the hooks whose parameters ``ddp`` takes over, and those of wrappers that the script has dropped.

        Workers may notice a dropped wrapper at different times.
        """
        if self.link is None and (self.hooks or self.is_local):
            self.link = self.rendezvous.link(torch.device("cpu"))
        if not self.hooks:
            return
        assert self.link is not None
        taken = {id(p) for p in reduced_parameters(ddp)}
        are_obsolete = [each.wrapper() is None or not taken.isdisjoint(each.parameters) for each in self.hooks]
        for hook, *flags in list(zip(self.hooks, *all_gather_object(self.link, are_obsolete), strict=True)):
            if any(flags):
                hook.remove()
                self.hooks.remove(hook)

    def _hook_of(self, ddp: DistributedDataParallel) -> CommHook | None:
        return next((each for each in self.hooks if each.wrapper() is ddp), None)

    def _watch_links(self) -> None:
        if self.is_local and self.coordinator is None:
            assert self.link is not None
            self.coordinator = AveragingCoordinator(
                self.link, partial(self.recorder.warn, on_any_rank=True), self._after_round
            )
            self.process.patches.before(torch, "save", self._before_save)
            for name in blocking_methods():
                is_collective = not name.startswith(POINT_TO_POINT)
                call = self._before_collective if is_collective else lambda *_, **__: self._barrier(Reason.LEAVE)
                self.process.patches.before(dist.ProcessGroup, name, call)
        if self.coordinator is not None:
            self.coordinator.models = [each for each in self.hooks if isinstance(each, LocalModel)]
        self.clock.watch([each.replica.ctx for each in self.hooks], self.link)

    def release(self, ddp: DistributedDataParallel, why: str) -> None:
        """Give a wrapper back to torch, because the script does something that conflicts with Weft's hook."""
        self.obstacle = why
        if (hook := self._hook_of(ddp)) is not None:
            self._barrier(Reason.LEAVE)
            hook.remove()
            self.hooks.remove(hook)
            self._transport = self._transport if self.hooks else ""
            self._watch_links()
        self._unmanaged[ddp] = 0

    # -- the training loop

    def before_forward(self, ddp: DistributedDataParallel, inputs: Any) -> None:
        self.clock.before_forward(self._count_examples(inputs))
        for each in self.hooks:
            each.before_gradients()
        if (hook := self._hook_of(ddp)) is not None:
            hook.watcher.before_forward(ddp)
        if isinstance(hook, LocalModel):
            assert self.coordinator is not None
            self.coordinator.before_training(hook)
        elif ddp in self._unmanaged:
            self.clock.report.bytes_sent += self._unmanaged[ddp] * ddp.require_backward_grad_sync
        elif hook is None and ddp.training:
            self.obstacle = "trains a wrapper that was copied, replaced by another, or created before Weft was set up"

    def _count_examples(self, inputs: Any) -> int:
        """Return the number of examples, or 0 if it is unknown. Trials need one for their budgets and their ranking."""
        count = self.examples.count(inputs)
        spec = self.process.spec
        if count or spec is None or not spec.outputs or spec.recovers:
            return count
        self.recorder.warn(
            f"Weft cannot count the examples in the model's inputs, and assumes {self.examples.guess} in this batch. "
            "Use the numbers of examples only to compare trials that have the same batch size.",
            about="examples",
        )
        return self.examples.guess

    def expect_gradients(self, reducer: Reducer) -> None:
        """Arm the gradient watcher of the model that owns ``reducer``.

        Called when a wrapper or a framework prepares ``reducer`` for a backward pass outside ``no_sync()``.
        """
        for hook in self.hooks:
            if (ddp := hook.wrapper()) is not None and ddp.reducer is reducer:
                hook.watcher.arm()
                self._awaits_backward = False  # an earlier pass may have failed

    def before_cast(self, module: nn.Module) -> None:
        for hook in self.hooks:
            if any(id(p) in hook.parameters for p in module.parameters()):
                hook.watcher.may_be_cast = True

    def before_backward(self, *args: Any, **kwargs: Any) -> None:
        """Finish or cancel a deferred exchange, and notify the hooks of the coming backward pass.

        Called with the arguments of an outermost call of ``torch.autograd.backward``.
        """
        if self._deferral is not None:
            leaves = leaves_of_backward(*args, **kwargs)
            if self._may_stay_deferred(leaves):
                self._deferral.cancel()
            else:
                self._deferral.finish()
            self._deferral = None
        for hook in self.hooks:
            hook.before_gradients()

    def _may_stay_deferred(self, leaves: set[int]) -> bool:
        """Return True if a pass for ``leaves`` changes no gradient that is due, and starts no other exchange."""
        for hook in self.hooks:
            if not leaves.isdisjoint(hook.watcher.arrived if hook.is_due else hook.parameters):
                return False
        return all(leaves.isdisjoint(map(id, ddp.parameters())) for ddp in self._unmanaged)

    def before_nested_backward(self) -> None:
        for hook in self.hooks:
            hook.watcher.bypass_reducer()
            self._await_end_of_backward()

    def _await_end_of_backward(self) -> None:
        """Schedule ``after_backward`` for a pass in another thread, or one that avoids ``torch.autograd.backward``."""
        if self.in_backward or self._awaits_backward or not is_in_backward_pass():
            return
        self._awaits_backward = True
        # Queue it from a callback, so that it follows the callbacks that the reducers queue later in this pass.
        queue_callback = Variable._execution_engine.queue_callback
        queue_callback(partial(queue_callback, self.after_backward))

    def after_backward(self, *args: Any, **kwargs: Any) -> None:
        """Run or defer the exchange that follows a backward pass.

        Called after an outermost backward pass, with its arguments if Weft has intercepted it.
        """
        self._awaits_backward = False
        for hook in self.hooks:
            hook.watcher.after_backward()
        if (args or kwargs) and self._should_defer(*args, **kwargs):
            self._deferral = Deferral(self._exchange_deferred)
        else:
            self._exchange()
        self._has_gradients = True
        self.clock.after_backward(self.world)
        if self._facts is None and self._probe is None:
            # Without a wrapper, the next module that is called with gradients reveals the batch.
            if not self.recorder.step:
                warnings.filterwarnings("ignore", r"Using `torch.compile\(module\)` when there are global hooks")
            self._probe = nn.modules.module.register_module_forward_pre_hook(eager(self._before_call))

    def _should_defer(self, *args: Any, **kwargs: Any) -> bool:
        """Return True if the script may compute the gradients that a backward pass has left out in another one."""
        due = [hook.watcher for hook in self.hooks if hook.is_due]
        if self.is_local or not any(watcher.is_incomplete for watcher in due):
            return False
        if any(watcher.leaves_unused or watcher.has_aliased_gradients for watcher in due):
            return False
        leaves = leaves_of_backward(*args, **kwargs)
        for watcher in due:
            watcher.add_arrived(leaves)
        return any(watcher.is_incomplete for watcher in due)

    def _exchange(self) -> None:
        for hook in self.hooks:
            if not hook.is_due:
                continue
            hook.after_backward()
            if self.coordinator is not None:
                self.coordinator.is_open = True
            hidden = hook.replica.report  # an overlapped exchange subtracts the time that backward has hidden
            for name in ("exchange_s", "wait_s", "hidden_s"):
                setattr(self.clock.report, name, getattr(self.clock.report, name) + getattr(hidden, name))

    def _exchange_deferred(self) -> None:
        self._deferral = None
        for hook in self.hooks:
            hook.watcher.leaves_unused |= hook.is_due and hook.watcher.is_incomplete
        self._exchange()

    def finish_deferred(self) -> None:
        if self._deferral is not None:
            self._deferral.finish()

    def before_step(self, optimizer: Optimizer) -> None:
        self.finish_deferred()
        # ZeroRedundancyOptimizer enters its step before the optimizer that it wraps.
        self._is_zero |= hasattr(type(optimizer), "consolidate_state_dict")

    def require_recovery(self) -> None:
        """Reject an optimizer step under ``--recover``, before it changes weights, unless a framework has started."""
        if self.recovery is None and not (self.finished or self._may_attach_later()):
            raise Incompatible(NEEDS_A_FRAMEWORK)

    def after_step(self, optimizer: Optimizer) -> None:
        if self.finished or (self.coordinator is not None and self.coordinator.is_busy):  # the outer optimizer
            return
        if self._may_attach_later():
            return
        self._mark_stepped(optimizer)
        if not self._has_gradients and self.recorder.step:  # the second optimizer of one step
            return
        report = self.clock.end_step()
        self._has_gradients = False
        report.record_rates(optimizer)
        self._check(optimizer)
        if not self.recorder.has_plan:
            facts = self._facts or facts_of(parameters_as_module(optimizer), self.recorder.config, [], checks=False)
            self.recorder.prepared(facts, report.examples, self._transport, start="unknown")
            if self.hooks:
                reuse_memory_between_steps(facts.machines.device, self.recorder.config.pattern)
        self.recorder.add(self.recorder.step + 1, report)

    def _may_attach_later(self) -> bool:
        """Return True for a script that imports Weft, and may be fitting something before it attaches."""
        if self.link is not None or dist.is_initialized():
            return False
        script_frames = (frame for frame in self._callers() if is_script_file(frame.f_code.co_filename))
        return any({"weft", "attach"} & frame.f_globals.keys() for frame in script_frames)

    def _mark_stepped(self, optimizer: Optimizer) -> None:
        for hook in self.hooks:
            if any(id(p) in hook.parameters for p in parameters_of(optimizer)):
                hook.after_step()
            if self.has_settings and hook.steps > MAX_UNUSED_STEPS and not hook.is_used:
                self.obstacle = "trains its model without calling the DistributedDataParallel wrapper"
        if self._is_zero and self.is_local:
            self.obstacle = "uses ZeroRedundancyOptimizer, which needs the same gradients on all workers"
        if self.world > 1 and not (self._is_zero or self.obstacle):
            self.replica_check.after_step(optimizer)

    def _callers(self) -> list[Any]:
        """Return the frames above the first optimizer step, and nothing in later steps."""
        return [] if self.recorder.step else [frame for frame, _ in traceback.walk_stack(sys._getframe())]

    def _check(self, optimizer: Optimizer) -> None:
        """Raise an error or warn if Weft has no part in the communication of this step."""
        steps = self.recorder.step + 1
        why = self.obstacle
        if self._facts is not None:
            self.recorder.check_may_train()
        elif steps == 1:
            why = why_unwrapped(optimizer, self._callers())
        if why and self.world > 1:
            if self.has_settings and dist.is_initialized():
                raise Incompatible(
                    f"The script {why}, so Weft cannot apply {describe_pattern(self.recorder.config)}. Launch it "
                    "without --pattern and --compress, or change the script. See docs/scripts.md."
                )
            effect = "Weft does not take part in its communication, and cannot measure it"
            if not dist.is_initialized():
                effect = "each worker trains on its own. On CPUs, Accelerate and Trainer need cpu=True or use_cpu=True"
            self.recorder.warn(f"The script {why}, so {effect}.")
        if not is_checked(steps):
            return
        for hook in self.hooks:
            if name := hook.replica.thawed():
                self.recorder.warn(
                    f"Parameter {name!r} was unfrozen after the model was wrapped. As under torchrun, it is not "
                    "synchronized. Wrap the model first, and then freeze the parameter."
                )

    # -- evaluating and saving

    def start_recovery(self) -> Recovery:
        if self.recovery is None:
            self.link = self.link or self.rendezvous.link(torch.device("cpu"))
            self.clock.watch([each.replica.ctx for each in self.hooks], self.link)
            self.recovery = Recovery(self.process, self.recorder, self.link, self._agree)
        return self.recovery

    def _agree(self, *values: float) -> list[float]:
        assert self.link is not None
        self._barrier(Reason.COLLECTIVE)
        highest = torch.tensor(values, dtype=torch.float64, device="cpu")
        self.link.all_reduce([highest], op="max")
        return highest.tolist()

    def before_use(self, module: nn.Module, method: str) -> None:
        """Pause the step clock, and notify the averaging coordinator if ``module`` belongs to one of its models.

        Called before the script calls ``eval``, or reads or replaces the weights of any module.
        """
        self.clock.pause()
        if self.coordinator is None or self.finished:
            return
        for model in self.coordinator.models:
            if id(module) in model.roots or (method != "train" and id(module) in model.modules):
                self.coordinator.before_use(model)
                model.is_loaded |= method == "load_state_dict"

    def _after_round(self) -> None:
        if (report := self.clock.end_round()) is not None:
            self.recorder.add_to_last_step(report)

    def _before_save(self, obj: Any, *args: Any, **kwargs: Any) -> None:
        """Average a model whose parameters the script passes to ``torch.save`` itself, as it may do for adapters."""
        assert self.coordinator is not None
        if not self.process.is_main_thread:
            return
        for model in self.coordinator.models:
            if not model.differs:
                continue
            addresses = {p.data_ptr() for p in model.replica.params.values()}
            dense = (x for x in tree_leaves(obj) if type(x) in (Tensor, nn.Parameter) and x.layout == torch.strided)
            if any(x.data_ptr() in addresses for x in dense):
                self.coordinator.before_use(model)

    def _before_collective(self, group: dist.ProcessGroup, /, *args: Any, **kwargs: Any) -> None:
        self._barrier(Reason.COLLECTIVE if group.size() == self.world else Reason.LEAVE)

    def _barrier(self, reason: Reason) -> None:
        if self.coordinator is not None and self.process.is_main_thread:
            self.coordinator.barrier(reason)

    def finish(self, error: BaseException | None = None) -> None:
        if self.finished:
            return
        try:
            if error is None:
                self.finish_deferred()
                self.clock.pause()
                with contextlib.suppress(DeadlineExceeded):  # worker 0 may still have a lot of work of its own
                    self._barrier(Reason.LEAVE)
        finally:
            self.finished = True
            self._remove_probe()
            if self._deferral is not None:
                self._deferral.cancel()
            self.process.patches.undo()
            for hook in self.hooks:
                hook.close()
            if self.link is not None:
                self.link.close()
            self.recorder.close(error)

    def _before_call(self, module: nn.Module, args: Any) -> None:
        if torch.is_grad_enabled() and not self.in_backward and self.process.is_main_thread:
            self._remove_probe()
            self.clock.before_forward(self._count_examples(args or [inputs_of_call()]))

    def _remove_probe(self) -> None:
        if self._probe is not None:
            self._probe.remove()
            self._probe = None


def inputs_of_call() -> Any:
    """Return the keyword arguments of the module call in progress, which torch does not pass to a global hook."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()) if frame.f_code.co_name == "_call_impl")
    return next((frame.f_locals.get("kwargs") for frame in frames), ())


def parameters_as_module(optimizer: Optimizer) -> nn.Module:
    module = nn.Module()
    module._parameters.update({str(number): p for number, p in enumerate(parameters_of(optimizer))})
    return module


def why_not_adopted(ddp: DistributedDataParallel, world: int) -> str:
    """Return what the script does with a new wrapper that conflicts with Weft's hook, or ""."""
    if ddp._delay_all_reduce_all_params:  # such a wrapper lacks the attributes below
        return "delays the all-reduce of all parameters"
    obstacles = {
        "wraps a model for only some of its ranks": ddp.process_group.size() != world,
        "registers its own communication hook": ddp._comm_hooks,
        "skips the all-reduce of unused parameters": ddp.skip_all_reduce_unused_params,
        "spreads a model over several devices": ddp.is_multi_device_module or hasattr(ddp, "device_mesh"),
        f"trains on {ddp.device.type} devices": ddp.device.type not in ("cpu", "cuda"),
        "compiles DistributedDataParallel's reducer": ddp._use_python_reducer,
    }
    return next((why for why, applies in obstacles.items() if applies), "")


def why_unwrapped(optimizer: Optimizer, callers: list[Any]) -> str:
    """Describe a script that has reached its first optimizer step without a wrapper."""
    if any(frame.f_globals.get("__name__", "").startswith("deepspeed") for frame in callers):
        return "uses DeepSpeed"
    if any(
        hasattr(p, "device_mesh") or hasattr(p, "_fsdp_flattened") or hasattr(p, "_is_flat_param")
        for p in parameters_of(optimizer)
    ):
        return "uses FSDP or DTensor"
    return "steps an optimizer without having wrapped a model in DistributedDataParallel"
