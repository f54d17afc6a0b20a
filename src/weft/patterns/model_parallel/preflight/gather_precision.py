"""Finds the float32 parameters that FSDP can gather in 16 bits, because autocast rounds them before every use."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from weft.engine.evaluation.metrics import first_evaluation
from weft.engine.facts import Facts
from weft.engine.model.precision import without_compilation
from weft.engine.optimizers.parameter_replacement import replaced_parameters
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.tried_task import TriedTask
from weft.engine.side_effects import preserve_model_state
from weft.patterns.model_parallel.planning.facts import ShardingFacts
from weft.utils.manual_pages import with_page
from weft.utils.tracebacks import one_line


def with_half_gathers(dtype_name: str, tried: TriedTask, facts: Facts, loss: Callable[[], Tensor]) -> Facts:
    """Add the parameters to gather in 16 bits to ``facts``, and update the activation size of a local batch.

    Args:
        dtype_name: The name of the autocast dtype in ``torch``, such as "bfloat16".
        loss: Computes the loss of one micro-batch.
    """
    model = tried.model
    dtype = getattr(torch, dtype_name)
    abridgement = Abridgement.of(model)
    sharding = ShardingFacts.of(facts)
    is_only_cast: dict[int, bool] = {}  # by storage, which a parameter shares with its views

    class Uses(TorchDispatchMode):
        def __torch_dispatch__(self, func: Any, types: Any, args: Any, kwargs: Any) -> Any:  # type: ignore[override]
            is_cast = func is torch.ops.aten._to_copy.default and kwargs.get("dtype") == dtype
            for tensor in tree_leaves((args, kwargs)):
                if type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and not func.is_view:
                    key = tensor.untyped_storage().data_ptr()
                    is_only_cast[key] = is_cast and is_only_cast.get(key, True)
            return func(*args, **kwargs)

    def run() -> Tensor:
        with preserve_model_state(model), torch.autocast(next(model.parameters()).device.type, dtype):
            result = loss().detach()
            for batch in tried.evaluation.batches:
                first_evaluation(tried.task, model, batch)
        return result

    try:
        with without_compilation():
            with Uses():  # type: ignore[no-untyped-call]
                expected = run()
            params = {
                name: p
                for name, p in model.named_parameters()
                if p.dtype == torch.float32 and p.dim() and is_only_cast.get(p.untyped_storage().data_ptr())
            }
            # The trace misses code that reads a parameter's dtype, so try the result.
            rounded = {id(p): nn.Parameter(p.to(dtype), p.requires_grad) for p in params.values()}
            with replaced_parameters(model, rounded), abridgement.saved_bytes() as saved:
                torch.testing.assert_close(run(), expected, rtol=1e-4, atol=0, msg="the loss changes")
    except Exception as error:
        text = (
            f"Parameters are gathered in float32, which doubles that traffic, because a trial with {dtype_name} failed "
            f"({one_line(error)}). The result is not affected."
        )
        return facts.with_warnings(with_page(text, "mixed_precision"))
    sharding = replace(sharding, gather_dtype=dtype_name, gathered_in_half=abridgement.extend(params))
    return facts.with_family(sharding).with_profile(
        activation_bytes=saved.total * tried.local_batch // tried.microbatch
    )
