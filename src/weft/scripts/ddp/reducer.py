"""Replaces the gradient reducer of a ``DistributedDataParallel`` wrapper with one of Weft's exchanges."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from weft.comm.link import Link
from weft.patterns.facts import Facts
from weft.patterns.training.collected_gradients import assign_gradients, collect_gradients
from weft.patterns.update import Dense
from weft.scripts.gradient_exchange import average, gradient_exchange
from weft.scripts.recorder import Recorder
from weft.scripts.script_model import ScriptModel


class NoLogger:
    """A stand-in for the wrapper's logger, which would keep the buckets of torch's reducer in memory."""

    def _get_ddp_logging_data(self) -> Any:
        return SimpleNamespace(strs_map={}, ints_map={})

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *args: None


class Reducer:
    """The base class of the reducers that replace the one in a ``DistributedDataParallel`` wrapper.

    As in torch, a forward pass outside ``no_sync()`` arms the reducer, and the next backward pass that reaches the
    model's parameters then calls ``reduce``.

    Args:
        on_gradient: Called for the first gradient of an armed backward pass.
    """

    averages_buffers = True

    def __init__(
        self,
        ddp: DistributedDataParallel,
        facts: Facts,
        link: Link,
        recorder: Recorder,
        on_gradient: Callable[[], None],
    ) -> None:
        self.wrapper, self.link, self.on_gradient = weakref.ref(ddp), link, on_gradient
        exchanged = facts if self.averages_buffers else msgspec.structs.replace(facts, buffers=[])
        self.replica = ScriptModel(ddp.module, recorder.config, exchanged, link, recorder.emit)
        self.is_armed = self.is_due = False
        self._syncs_buffers = ddp.forward_sync_buffers
        self._hooks = [p.register_post_accumulate_grad_hook(self._on_gradient) for p in self.replica.params.values()]
        vars(ddp).update(reducer=self, logger=NoLogger())
        self.start(ddp, facts)

    def start(self, ddp: DistributedDataParallel, facts: Facts) -> None:
        """Create the exchange. The constructor calls this last."""
        raise NotImplementedError

    def _on_gradient(self, parameter: Tensor) -> None:
        if self.is_armed and not self.is_due:
            self.is_due = True
            self.on_gradient()

    def reduce(self) -> None:
        self.is_armed = self.is_due = False

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self.link.close()

    def restore(self, ddp: DistributedDataParallel) -> None:
        """Give the wrapper torch's own reducer again."""
        self.close()
        parameters, is_sparse = ddp._build_params_for_reducer()
        ddp._ddp_init_helper(
            parameters, is_sparse, ddp._build_debug_param_to_name_mapping(parameters), ddp.static_graph
        )
        ddp.forward_sync_buffers = self._syncs_buffers
        if ddp.static_graph:
            ddp.static_graph = False
            ddp._set_static_graph()

    # The part of torch's interface that the wrapper and Lightning call

    def prepare_for_backward(self, outputs: Any) -> None:
        self.is_armed = True

    def _rebuild_buckets(self) -> bool:
        return False

    def prepare_for_forward(self) -> None: ...
    def _delay_all_reduce(self) -> None: ...
    def _set_static_graph(self) -> None: ...


class AllReducer(Reducer):
    """Averages the gradients at the end of the backward pass. The wrapper still broadcasts the buffers itself."""

    averages_buffers = False

    def start(self, ddp: DistributedDataParallel, facts: Facts) -> None:
        self.keeps_views = ddp.gradient_as_bucket_view
        why = "a static graph may use a gradient twice" if ddp.static_graph else ""
        self.exchange = gradient_exchange(self.replica, facts, why)

    def prepare_for_backward(self, outputs: Any) -> None:
        super().prepare_for_backward(outputs)
        if self.replica.before_last_backward is not None:
            self.replica.before_last_backward()

    @torch.no_grad()
    def reduce(self) -> None:
        super().reduce()
        replica = self.replica
        own = collect_gradients(replica.params, replica.sparse, replica.no_gradients())
        if (mean := average(self.exchange, own)) is None:
            return
        replica.step += 1
        if not self.keeps_views:  # the script may keep references to its gradients, as it can under DDP
            sources, targets = list[Tensor](), list[Tensor]()
            for name, entry in mean.entries.items():
                if isinstance(entry, Dense):
                    grad = replica.params[name].grad
                    sources.append(entry.tensor)
                    targets.append(torch.empty_like(replica.params[name]) if grad is None else grad)
                    mean.entries[name] = Dense(targets[-1])
            if targets:
                torch._foreach_copy_(targets, sources)
        assign_gradients(mean, replica.params)

    def close(self) -> None:
        self.exchange.close()
        super().close()
