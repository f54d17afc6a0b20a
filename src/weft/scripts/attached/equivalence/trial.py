"""The part of the equivalence check that runs inside the script's processes.

A single process records its first steps. The workers then compare their own steps with that recording.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import default_collate

from weft.comm.link import all_gather_object
from weft.data.seeding import key_int
from weft.engine.checks.divergence import numeric_options
from weft.engine.inspection.rng_state import generator_state, host_rng_state
from weft.engine.model.autograd_graph import leaves_behind
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.tolerances import TOLERANCES
from weft.errors import Incompatible, NotEquivalent, WeftError
from weft.scripts.attached.equivalence.replay import Replay, Tape
from weft.scripts.attached.local_batches import LocalBatch
from weft.scripts.attached.lockstep import Lockstep
from weft.scripts.attached.random_numbers import seed_all
from weft.scripts.attached.script_state import is_generator, script_variables
from weft.scripts.checksums import are_close, checksum
from weft.scripts.spec import TrialSettings
from weft.utils.dtype_names import dtype_name

#: The cap on GradScaler's initial scale. The default overflows early, at a step that depends on the worker count.
MAX_LOSS_SCALE = 256.0
MAX_BACKWARDS = 1000  # ends the trial of a script that never steps
KEPT_BATCHES = 64  # the most batches kept before the first backward pass, so that the disk does not fill up
CAUSES = """Likely causes:
  - The loss is a sum over the batch that Weft has not recognized. Write run.prepare(..., reduction="sum"), and divide
    any term that does not depend on the examples, such as a penalty, by run.workers.
  - The loss is a mean over tokens or a mask that Weft has not recognized, as inside a compiled model. Call
    run.weigh(count) before backward.
  - An optimizer or a parameter was not prepared. Pass every model and optimizer that trains to one run.prepare.
  - The loss compares examples within a batch, or depends on their position in it. A worker sees only its own part.
    Compare the results of weft.gather, or use one loader per kind of example.
  - The script updates other state from its local batch. Update it from run.mean(...) or run.gather(...)."""


class EquivalenceTrial:
    """An observer of the script's loop that ends the process after the last checked step.

    Args:
        settings: The launcher's settings for the trial.
        lockstep: The connection to the other workers. A single process records, and several workers compare.
        end: Reports the verdict to the launcher and exits.
    """

    def __init__(self, settings: TrialSettings, lockstep: Lockstep, end: Callable[[str | WeftError], NoReturn]) -> None:
        self.settings = settings
        self.lockstep = lockstep
        self.end = end
        self.tape = Tape(Path(settings.tape), records=lockstep.link.world == 1)
        self.replay = Replay(self.tape)
        self.model: nn.Module | None = None
        self._updates = self._batches = self._models = 0  # _batches counts from the last update
        self._steps = self._backwards = 0
        self._has_batches = self._is_first_gradient_kept = False
        self._gradients: dict[str, Tensor] | None = None  # after the last backward pass, before any clipping
        self._random_state = ""
        self._outside: dict[int, tuple[Tensor, set[int]]] = {}  # leaves of the loss, with the batches that used them
        self._compared = 0
        self._largest = 0.0
        self._has_evidence = False  # a compared gradient was finite and not zero

    def on_prepared(self, model: nn.Module) -> None:
        if self.model is None:
            self.replay.__enter__()  # type: ignore[no-untyped-call]
        self.model = model
        self._models += 1
        self._adopt(("model", self._models), [*model.parameters(), *model.buffers()])

    @torch.no_grad()
    def _adopt(self, key: tuple[object, ...], tensors: list[Tensor]) -> None:
        """Record ``tensors`` in the single process, or overwrite them with the recorded values on a worker.

        This keeps rounding errors from accumulating over steps.
        """
        recorded = self.tape.exchange(key, tensors) or []
        for tensor, theirs in zip(tensors, recorded):
            if tensor is not theirs and tensor.shape == theirs.shape:
                tensor.data.copy_(theirs)

    # -- batches

    def global_batch(self, own: Any, share: LocalBatch) -> Any:
        """Start the next batch, and make sure that the workers use the same examples as the single process.

        The single process records its batch, and a worker reads that recording.

        Args:
            own: This process's batch, as a list of examples or as the tensors passed to ``run.split``.
            share: This worker's position in the global batch.

        Returns:
            The single process's batch, or None during evaluation or if no batch was recorded.
        """
        if not self._has_batches:
            self._has_batches = True
            limit_loss_scale()
        self._batches += 1
        position = (self._updates, self._batches)
        self.replay.begin_batch(position, share)
        with self.replay.paused():
            seed_all(key_int(0, *position), host_generators())
        if not self._backwards:
            self.tape.drop(("batch", self._updates, self._batches - KEPT_BATCHES))
        if not torch.is_grad_enabled():
            return None
        total, batch = self.tape.exchange(("batch", *position), [share.total, own]) or (share.total, None)
        if total != share.total:
            self._fail(
                f"the global batch has {share.total} examples, but {total} in a single process. Weft splits each batch "
                "between the workers, so do not multiply or divide batch_size by run.workers."
            )
        return batch

    def collate(self, own: Any, share: LocalBatch, collate_fn: Callable[[Any], Any]) -> Any:
        """Collate this worker's local batch from the examples that the single process recorded.

        Reusing those examples gives both trials the same random augmentations. Without a recording, the examples in
        ``own`` are collated instead.
        """
        recorded = self.global_batch(own, share)
        is_replayed = type(recorded) is list and len(recorded) == share.total
        batch = collate_fn(recorded[share.start : share.stop] if is_replayed else own)
        self.replay.is_order_known = collate_fn is default_collate
        return batch

    # -- gradients

    def before_backward(self, losses: Sequence[Tensor]) -> None:
        assert self.model is not None
        prepared = {id(p) for p in self.model.parameters()}
        for leaf in leaves_behind(*(loss.grad_fn for loss in losses)):
            if id(leaf) not in prepared:
                self._outside.setdefault(id(leaf), (leaf, set()))[1].add(self.lockstep.batches)

    def after_backward(self, in_closure: bool) -> None:
        """Keep a copy of the gradients for the next comparison.

        If the optimizer calls a closure several times, only the first call counts, because later ones may start from
        slightly different parameters.
        """
        self._backwards += 1
        if self._backwards > MAX_BACKWARDS:
            self.finish()
        if self._is_first_gradient_kept or not (gradients := self._current_gradients()):
            return
        if not self._has_batches:
            self.end(
                Incompatible(
                    "--check-equivalence cannot compare this script, because it trains on batches that come from "
                    "neither a prepared loader nor run.split. Weft does not know their global batch. Use one of the "
                    "two, or launch without the check."
                )
            )
        self._gradients = gradients
        self._is_first_gradient_kept = in_closure
        states = [host_rng_state(), *map(generator_state, host_generators())]
        self._random_state = repr([checksum(state) for state in states])

    def _current_gradients(self) -> dict[str, Tensor]:
        assert self.model is not None
        named = self.model.named_parameters()
        return {name: p.grad.detach().to_dense().to("cpu", copy=True) for name, p in named if p.grad is not None}

    def after_update(self, optimizer: Optimizer, completes_step: bool) -> None:
        assert self.model is not None
        stepped = {id(p) for group in optimizer.param_groups for p in group["params"]}
        names = {name for name, p in self.model.named_parameters() if id(p) in stepped}
        applied = {} if self._is_first_gradient_kept else self._current_gradients()
        self._compare(
            {name: gradient for name, gradient in (self._gradients or {}).items() if name in names},
            {name: gradient for name, gradient in applied.items() if name in names},
            merged_options(optimizer),
        )
        self._adopt(("parameters", self._updates), list(self.model.parameters()))
        self._updates = self._updates + 1
        self._batches = 0
        self._gradients = None
        self._is_first_gradient_kept = False
        self._steps += completes_step
        if self._steps >= self.settings.steps:
            self.finish()

    def finish(self) -> NoReturn:
        """End the trial, after its last step or because the script has ended earlier."""
        self._compare(self._gradients or {}, {}, {})
        if not self._compared:
            self.end(
                Incompatible("--check-equivalence has nothing to compare, because the script never calls backward.")
            )
        if not self.tape.records and not self._has_evidence:
            self.end(
                "warning: The equivalence check is inconclusive, because all gradients were zero or not finite. "
                "(see docs/equivalence.md)"
            )
        ignored = " and ".join(sorted(self.replay.switched_off))
        caveat = f", with {ignored} switched off for the check" if ignored else ""
        self.end(f"equal to a single process within {self._largest:.1g} over {max(1, self._steps)} step(s){caveat}")

    # -- comparison

    def _compare(
        self, backward: dict[str, Tensor], applied: dict[str, Tensor], options: dict[str, list[float]]
    ) -> None:
        observed: dict[str, Any] = {
            "backward": backward,
            "applied": applied,
            "options": options,
            "random": self._random_state,
        }
        observed["draws"] = self.replay.draws
        recorded = self.tape.exchange(("update", self._updates), observed)
        self._compared += bool(backward or applied)
        if self.tape.records:
            return
        if recorded is None:
            self._fail("the workers call the optimizer more often than a single process does.")
        self._compare_outside_parameters()
        if recorded["random"] != self._random_state:
            self.replay.unreplayed.add("numpy or Python")
        if recorded["draws"] != self.replay.draws:
            self.replay.unreplayed.add("torch, one example at a time")
        for key, values in options.items():
            if not all(map(math.isclose, values, recorded["options"].get(key, values))):
                self._fail(
                    f"the optimizer's {key} is {values[0]:.6g}, but {recorded['options'][key][0]:.6g} in a single "
                    "process. The batch size is global and a scheduler steps once per update, so do not scale rates "
                    "or schedule lengths by run.workers."
                )
        finding = self._difference(backward, recorded["backward"], "after backward")
        finding = finding or self._difference(applied, recorded["applied"], "at optimizer.step()")
        findings, sources = zip(
            *all_gather_object(self.lockstep.link, [finding, sorted(self.replay.unreplayed)]), strict=True
        )
        if not (finding := next(filter(None, findings), "")):
            return
        if unreplayed := sorted({source for each in sources for source in each}):
            self.end(
                "warning: The equivalence check is inconclusive, because the loop draws random numbers that Weft "
                f"cannot replay (from {', '.join(unreplayed)}). At step {self._step} {finding} To check the rest of "
                "the script, switch that randomness off or move it into the dataset. (see docs/equivalence.md)"
            )
        self._fail(f"{finding}\n{CAUSES}")

    def _difference(self, own: Mapping[str, Tensor], theirs: Mapping[str, Tensor], when: str) -> str:
        """Describe how the gradients differ, or return "" if they agree within the tolerance."""
        gaps = {name: norm(own.get(name, 0) - theirs.get(name, 0)) for name in {**theirs, **own}}
        own_norm, their_norm = (math.hypot(*map(norm, each.values())) for each in (own, theirs))
        if not math.isfinite(own_norm) and not math.isfinite(their_norm):
            return ""
        self._has_evidence |= bool(their_norm)
        relative = math.hypot(*gaps.values()) / (their_norm or own_norm or 1.0)
        tolerance = self.settings.tolerance
        if tolerance is None:
            tolerance = max(TOLERANCES["script"].get(dtype_name(dtype), 0.0) for dtype in self.replay.dtypes)
        if relative <= tolerance:
            self._largest = max(self._largest, relative)
            return ""
        return (
            f"the gradient {when} differs by {relative:.2g} of its norm (tolerance {tolerance:.1g}), most in "
            f"{max(gaps, key=gaps.__getitem__)!r}. Its norm is {own_norm:.4g} on the workers and {their_norm:.4g} in a "
            "single process."
        )

    def _compare_outside_parameters(self) -> None:
        """Fail the check if a trainable tensor outside the prepared model differs between workers.

        A plain tensor that only one batch used is ignored, because it is probably an input.
        """
        leaves = [
            leaf for leaf, batches in self._outside.values() if isinstance(leaf, nn.Parameter) or len(batches) > 1
        ]
        for leaf, *values in zip(leaves, *all_gather_object(self.lockstep.link, [checksum(leaf) for leaf in leaves])):
            if not are_close(values):
                names = script_variables(lambda value, leaf=leaf: value is leaf)  # type: ignore[misc]
                name = next(iter(names), f"of shape {tuple(leaf.shape)}").replace("._parameters", "")
                self._fail(
                    f"the parameter {name.replace('._modules', '')} differs between the workers. It is not part of a "
                    "prepared model, so Weft does not synchronize it. Pass its module to run.prepare together with the "
                    "model, and put a loose tensor in a torch.nn.ParameterList."
                )

    @property
    def _step(self) -> int:
        return self._steps + 1

    def _fail(self, text: str) -> NoReturn:
        self.end(NotEquivalent(f"Not equal to a single process: at step {self._step} {text}"))


def host_generators() -> list[Any]:
    """Return the NumPy and Python random generators among the script's variables. Weft cannot replay their output."""
    return [*script_variables(lambda value: is_generator(value) and not isinstance(value, torch.Generator)).values()]


def norm(tensor: Any) -> float:
    return float(torch.linalg.vector_norm(tensor.abs().double()))


def merged_options(optimizer: Optimizer) -> dict[str, list[Any]]:
    """Return each hyperparameter with its values in all parameter groups."""
    groups = options_of(optimizer)
    return {
        key: [x for group in groups for x in numeric_options({key: group.get(key)})]
        for key in (groups[0] if groups else ())
    }


def limit_loss_scale() -> None:
    for each in gc.get_objects():
        if issubclass(type(each), torch.amp.GradScaler) and (state := each.state_dict()):
            each.load_state_dict(state | {"scale": min(state["scale"], MAX_LOSS_SCALE)})
