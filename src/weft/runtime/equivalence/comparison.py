"""Compares the recorded steps of the workers with the single-process reference."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import msgspec
import torch
from torch import Tensor

from weft.clusters.base import ProcessHandle
from weft.comm.complex_values import as_real, double_of
from weft.engine.model.grouped_products import autocasting_grouped_products
from weft.engine.model.precision import full_precision
from weft.engine.model.rounding import rounding_tolerance
from weft.engine.side_effects import preserve_attributes
from weft.errors import Incompatible
from weft.job.equivalence_plan import GRADIENTS, PARAMETERS, EquivalenceRequest
from weft.job.equivalence_result import Equivalence, StepComparison
from weft.job.task_defaults import task_for
from weft.runtime.equivalence.recorded_steps import Record, in_full_precision, load_record
from weft.runtime.equivalence.reference_loop import ReferenceLoop, squared_norm

BLOCK = 1 << 20  # the elements that are compared at a time


@full_precision()
def compare(handle: ProcessHandle) -> None:
    """Repeat the workers' recorded steps in this process, and send the result of the comparison."""
    request = msgspec.convert(handle.spec.payload, EquivalenceRequest, strict=False)
    torch.set_num_threads(request.config.threads)
    with autocasting_grouped_products(request.facts.model.casts_grouped_products):
        equivalence = compare_steps(request)
    handle.send({"found": msgspec.to_builtins(with_preflight_finding(equivalence, request))})


def compare_steps(request: EquivalenceRequest) -> Equivalence:
    """Compare each step's gradients and then its update, and stop at the first that exceeds the tolerance.

    Once the gradients agree, the reference updates its parameters with the values of the workers' gradients. AdamW
    would otherwise amplify the rounding errors of gradients near 0.
    """
    reference = ReferenceLoop(request, in_full_precision(task_for(request.config)))
    folder = Path(request.folder)
    tolerance = request.initial_tolerance
    by_shares = agrees_by_shares = False
    is_joint = reference.world > 1 and request.facts.global_batch.is_used
    steps: list[StepComparison] = []
    not_compared = []
    for step in range(1, request.steps + 1):
        # Compare the gradients.
        recorded = load_record(folder, GRADIENTS, step)
        reference.loss_scale = recorded.loss_scale
        reference.draw()
        if not by_shares:
            loss, by_shares = reference.run_global_batch()
        if by_shares and is_joint:
            raise Incompatible(
                "--check-equivalence cannot reproduce each worker's random numbers in a step that uses weft.gather or "
                "SyncBatchNorm. Turn off dropout and random collation for the check."
            )
        if by_shares:
            loss = reference.run_local_batches()
        if recorded.has_overflow:
            not_compared.append(f"step {step}, which overflowed in float16")
            reference.advance()
            continue
        steps.append(compare_gradients(step, reference.gradients(), loss, recorded))
        if steps[-1].difference > tolerance and request.config.tolerance is None:
            rerun = reference.run_local_batches if by_shares else reference.run_global_batch
            tolerance = max(tolerance, measure_tolerance(request, reference, rerun))
        if not steps[-1].difference <= tolerance:
            if not (by_shares or is_joint):
                loss = reference.run_local_batches()
                by_local_batches = compare_gradients(step, reference.gradients(), loss, recorded)
                agrees_by_shares = by_local_batches.difference <= tolerance
            break

        # Compare the updated parameters, unless a worker failed in this update.
        reference.apply(recorded.tensors())
        try:
            steps[-1] = compare_parameters(steps[-1], reference, load_record(folder, PARAMETERS, step))
        except FileNotFoundError:
            not_compared.append(f"the update of step {step}, which the workers did not record")
        if not steps[-1].update_difference <= request.update_tolerance(tolerance):
            break
        for path in folder.glob(f"*-{step}.*"):
            path.unlink()
    if not steps:
        raise Incompatible(
            f"--check-equivalence {request.steps} has nothing to compare, because autocast=fp16 skipped those steps "
            "while it lowered the loss scale. Check more steps."
        )
    return Equivalence(
        tolerance=tolerance,
        update_tolerance=request.update_tolerance(tolerance),
        by_shares=by_shares,
        steps=steps,
        agrees_by_shares=agrees_by_shares,
        is_divided=by_shares and reference.has_divided,
        not_compared=not_compared,
    )


def with_preflight_finding(equivalence: Equivalence, request: EquivalenceRequest) -> Equivalence:
    """Fail a check whose reference shares an error that the preflight has found, unless the user set a tolerance."""
    if equivalence.holds and equivalence.is_divided and request.config.tolerance is None:
        return msgspec.structs.replace(equivalence, about_loss=request.facts.findings.about_loss)
    return equivalence


def measure_tolerance(request: EquivalenceRequest, reference: ReferenceLoop, rerun: Callable[[], object]) -> float:
    """Return the difference that rounding can explain in the current step, which ``rerun`` computes again."""
    changed = reference.attributes.places()

    def gradients() -> dict[str, Tensor]:
        with preserve_attributes(changed):  # the task may count its steps
            rerun()
        return reference.gradients()

    first = gradients()
    norm = math.sqrt(sum(map(squared_norm, first.values())))

    def difference_of_rerun() -> float:
        errors = squared_errors(first, gradients().items())
        return ratio(math.sqrt(sum(errors.values())), norm)

    # A difference that the preflight has already explained is not attributed to rounding.
    return rounding_tolerance(difference_of_rerun, request.base_tolerance, widen=not request.facts.findings.about_loss)


def squared_errors(expected: Mapping[str, Tensor], actual: Iterable[tuple[str, Tensor]]) -> dict[str, float]:
    """Return the squared norm of each gradient's error. A gradient that one side lacks counts as zeros."""
    errors = {name: squared_norm(gradient) for name, gradient in expected.items()}
    for name, gradient in actual:
        error = gradient.to_dense().to("cpu", double_of(gradient.dtype))
        if name in expected:
            error = error - expected[name].to_dense().cpu()
        errors[name] = squared_norm(error)
    return errors


def compare_gradients(step: int, gradients: Mapping[str, Tensor], loss: float, recorded: Record) -> StepComparison:
    errors = squared_errors(gradients, recorded.tensors())
    squares = {name: squared_norm(gradient) for name, gradient in gradients.items()}
    norm = math.sqrt(sum(squares.values()))
    worst = name_of_largest(errors)
    tensor = gradients[worst] if worst in gradients else next(t for name, t in recorded.tensors() if name == worst)
    return StepComparison(
        step=step,
        difference=ratio(math.sqrt(sum(errors.values())), norm),
        loss=loss,
        loss_difference=abs(recorded.loss - loss),
        name=worst,
        is_zero=not norm,
        shape=tuple(tensor.shape),
        worst=ratio(math.sqrt(errors[worst]), norm),
        own=ratio(math.sqrt(errors[worst]), math.sqrt(squares.get(worst, 0.0))),
    )


def compare_parameters(step: StepComparison, reference: ReferenceLoop, recorded: Record) -> StepComparison:
    """Add the difference in the parameters to ``step``, relative to the total size of the updates so far."""
    errors = {}
    for name, tensor in recorded.tensors():
        param = reference.params[name].detach()
        # Adding a small update to a large parameter rounds it by far more than the tolerance.
        rounding = step.step * torch.finfo(param.dtype).eps
        blocks = zip(as_real(tensor).flatten().split(BLOCK), as_real(param).flatten().split(BLOCK), strict=True)
        errors[name] = sum(squared_excess(actual, expected.cpu().double(), rounding) for actual, expected in blocks)
    difference = ratio(math.sqrt(sum(errors.values())), reference.path_length)
    return msgspec.structs.replace(step, update_difference=difference, update_name=name_of_largest(errors))


def squared_excess(actual: Tensor, expected: Tensor, rounding: float) -> float:
    """Return the squared norm of the differences beyond the relative error ``rounding``. Equal infinities agree."""
    excess = (actual - expected).abs() - rounding * expected.abs()
    return squared_norm(excess.clamp(min=0).masked_fill(actual == expected, 0))


def name_of_largest(errors: Mapping[str, float]) -> str:
    return max(errors, key=lambda name: errors[name] if math.isfinite(errors[name]) else math.inf)


def ratio(a: float, b: float) -> float:
    if b:
        return a / b
    return math.inf if a else 0.0
