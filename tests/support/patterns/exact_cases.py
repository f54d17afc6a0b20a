"""The layouts that must equal a single process."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from tests.support.patterns.parameter_server import WithAdafactor
from tests.support.patterns.pipeline import MaskedBlocks, TensorFactories
from tests.support.patterns.sequences import TIME, Sequences
from tests.support.patterns.split import (
    SGDLM,
    Compressible,
    Counted,
    HalfFrozen,
    ScalarOfShard,
    ShortSequences,
    WithAdamW,
)
from tests.support.reference import NarrowLM, Odd, Ragged, Regression
from tests.support.tasks import Deep, Masked
from tests.support.training import EQUAL, table_row

import weft
from weft import AllReduce, Federated, Gossip, LocalSGD, Mesh, ParameterServer, Pipeline, Sharded, Tensor
from weft.engine.pattern import Pattern
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.planning.schedule import schedules
from weft.tasks.codelm import CodeLM
from weft.tasks.digits import Digits
from weft.tasks.recommend import Recommend
from weft.tasks.series import Series

SEED = 3
NEVER_CLIPS = 1e6  # exercises the norm of sparse gradients, which clip_grad_norm_ cannot compute
CLIP = 0.05
#: Of 211 examples, the ninth batch has three. That leaves one of four ranks, or of four micro-batches, empty.
EMPTY_RANK: dict[str, Any] = {"batch": 26, "steps": 10}
FLOAT32: dict[str, Any] = {"dtype": "float32", "steps": 5, "tolerance": 1e-5}
#: In these batches some ranks have no element that counts toward the loss of ``Masked``.
ZERO_WEIGHT: dict[str, Any] = {"batch": 6, "steps": 6, "seed": 0, "tolerance": 1e-12}
#: Also compares the first gradients with one process's, as ``--check-equivalence`` does.
GRADIENTS: dict[str, Any] = {"batch": 8, "check_equivalence": 2}
adamw = partial(Regression, "adamw")
plain_sgd = partial(Regression, "plain")
ragged_sgd = partial(Ragged, "plain")
digits = partial(Digits, width=4)
code_lm = partial(CodeLM, size="tiny", seq_len=16, test_windows=8)
sgd_lm = partial(SGDLM, layers=2, seq_len=16, test_windows=8)
adamw_lm = partial(NarrowLM, layers=3, seq_len=16, test_windows=8)
recommend = partial(Recommend, negatives=0, dim=8)


class RaggedDeep(Ragged, Deep):
    """Uneven loss weights, on layers whose sizes no world size divides."""


def row(name: str, tier: str, task: Callable[[], weft.Task], pattern: Pattern, workers: int, **settings: Any) -> Any:
    """Return a table row. ``settings`` are arguments of ``weft.run``, and optionally a ``tolerance``.

    The default batch size is prime, so local batches and micro-batches are uneven.
    """
    split = isinstance(pattern, SplitPattern)
    cluster = "local" if split or "link" in settings else "inprocess"
    defaults = {"cluster": cluster, "dtype": "float64", "batch": 23, "steps": 5 if split else 12, "seed": SEED}
    tolerance = settings.pop("tolerance", EQUAL)
    settings = defaults | settings | {"workers": workers}
    return table_row(f"{pattern.name}-{name}", tier, task, pattern, settings, tolerance, cluster=cluster)


# fmt: off
CASES = [
    row("uneven-shards", "smoke", Ragged, AllReduce(), 3, batch=10, partition="one-two-five"),
    row("unused-tied-sparse", "smoke", Odd, AllReduce(), 2, batch=17),
    row("empty-rank", "smoke", adamw, AllReduce(), 4, **EMPTY_RANK),
    row("accumulate", "smoke", Ragged, AllReduce(accumulate=3), 2, batch=10),
    row("clip", "smoke", Regression, AllReduce(clip_norm=CLIP), 2),
    row("zero-weight", "smoke", Masked, AllReduce(), 3, **ZERO_WEIGHT),
    row("zero-weight-accumulate", "full", Masked, AllReduce(accumulate=3), 1, **ZERO_WEIGHT),
    row("one-worker", "full", Odd, AllReduce(), 1, batch=17),
    row("one-worker-clip", "full", Regression, AllReduce(clip_norm=CLIP), 1),
    row("convolutions", "full", digits, AllReduce(), 3),
    row("language-model", "full", code_lm, AllReduce(), 3, batch=6, steps=4),
    row("float32", "full", Regression, AllReduce(), 3, **FLOAT32),
    *(row(link, "full", Odd, AllReduce(), 3, batch=17, link=link) for link in ("shm", "tcp", "gloo")),
    row("full-rate-topk", "smoke", Odd, AllReduce(compress="topk:1:full"), 3),
    row("full-rate-topk-adamw", "full", adamw, AllReduce(compress="topk:1:full"), 2),
    row("full-rate-randomk", "full", Odd, AllReduce(compress="randomk:1"), 4),
    row("full-rate-blocks", "full", Odd, AllReduce(compress="blocks:1"), 2),
    row("full-rank-powersgd", "full", Odd, AllReduce(compress="powersgd:64"), 3),
    row("one-worker-compressed", "full", adamw, AllReduce(compress="powersgd:64"), 1),

    row("every-step", "smoke", ragged_sgd, LocalSGD(every=1), 3, batch=10),
    row("one-worker", "full", plain_sgd, LocalSGD(every=1), 1),
    row("one-island", "full", adamw, LocalSGD(every=5, island=3), 3),
    row("zero-weight", "full", Masked, LocalSGD(every=1), 3, **ZERO_WEIGHT),

    row("complete", "smoke", plain_sgd, Gossip(graph="complete"), 3),
    row("complete-tracking", "full", plain_sgd, Gossip(graph="complete", rule="tracking"), 5),
    row("complete-push-sum", "full", plain_sgd, Gossip(graph="complete", rule="push-sum"), 8),
    row("one-worker", "full", plain_sgd, Gossip(graph="complete", rule="tracking"), 1),

    row("full-batch", "smoke", plain_sgd, Federated(clients=7), 2, batch=211, steps=6, partition="power-law"),
    row("zero-weight", "full", Masked, Federated(clients=12), 2, **ZERO_WEIGHT | {"batch": 70, "partition": "power-law"}),

    row("uneven", "smoke", Ragged, ParameterServer(servers=2), 3, batch=10),
    row("clip", "smoke", Regression, ParameterServer(servers=3, clip_norm=CLIP), 2),
    row("unused-tied-sparse", "smoke", Odd, ParameterServer(servers=2), 2, batch=17),
    row("one-worker", "full", adamw, ParameterServer(), 1),
    row("one-server-clip", "full", Regression, ParameterServer(clip_norm=CLIP), 4),
    row("convolutions", "full", digits, ParameterServer(servers=3), 2),
    row("adafactor", "full", WithAdafactor, ParameterServer(servers=2), 2),
    row("zero-weight", "full", Masked, ParameterServer(), 2, **ZERO_WEIGHT),
    *(
        row(f"rows-{rule}", "full", partial(recommend, rule=rule), ParameterServer(servers=servers, clip_norm=NEVER_CLIPS), 3, batch=64, steps=6)
        for rule, servers in [("sgd", 1), ("adagrad", 3), ("adam", 3)]
    ),

    row("uneven-accumulate", "smoke", RaggedDeep, Sharded(accumulate=2), 2),
    row("one-worker", "full", adamw, Sharded(), 1),
    row("convolutions-tcp", "full", digits, Sharded(reshard=False), 3, link="tcp"),
    row("language-model-gloo", "full", sgd_lm, Sharded(), 2, link="gloo", **GRADIENTS),
    row("replicas-clip-empty-rank", "full", Deep, Sharded(replicas=2, clip_norm=CLIP), 4, **EMPTY_RANK),
    row("only-replicas-full-rate", "full", partial(Compressible, "adamw"), Sharded(replicas=2, compress="blocks:1"), 2),
    row("zero-weight", "full", Masked, Sharded(), 2, **ZERO_WEIGHT),

    row("own-count", "smoke", Counted, Tensor(), 2),
    row("item-of-a-shard", "full", ScalarOfShard, Tensor(), 2),
    row("fused-clip", "full", partial(WithAdamW, fused=True), Tensor(clip_norm=CLIP), 2),
    row("sequence-empty-rank", "full", partial(ShortSequences, "adamw"), Tensor(sequence=True), 4),

    row("1f1b", "smoke", MaskedBlocks, Pipeline(schedule="1f1b", microbatches=5), 2),
    *(
        row(name, "ci", partial(MaskedBlocks, "adamw"), Pipeline(schedule=name, microbatches=5), 2)
        for name in schedules.names()
        if name != "1f1b"
    ),
    row("tensor-factories-one-microbatch", "full", TensorFactories, Pipeline(schedule="zbv", microbatches=1), 2),
    row("tied-embeddings", "full", adamw_lm, Pipeline(), 3, batch=6, steps=3),
    row("convolutions", "full", digits, Pipeline(), 2),
    row("frozen-stage", "full", partial(HalfFrozen, "adamw"), Pipeline(schedule="1f1b"), 2),
    row("zero-weight", "full", Masked, Pipeline(), 2, **ZERO_WEIGHT),
    row("chunks", "ci", Sequences, Pipeline(chunks=4, microbatches=3), 2),
    row("chunks-interleaved", "full", Sequences, Pipeline(chunks=2, schedule="interleaved-1f1b"), 3),
    row("chunks-series", "full", partial(Series, layers=3), Pipeline(chunks=5), 3, batch=24),

    row("sharded-tensor-clip", "smoke", Counted, Mesh(sharded=2, tensor=2, clip_norm=CLIP), 4),
    row("sharded-tensor-sequence-float32", "full", sgd_lm, Mesh(sharded=2, tensor=2, sequence=True), 4, batch=8, **FLOAT32),
    row("data-tensor-foreach-accumulate", "full", partial(WithAdamW, foreach=True), Mesh(data=2, tensor=2, accumulate=3, clip_norm=CLIP), 4),
    row("data-tensor-full-rate", "full", partial(Compressible, "adamw"), Mesh(data=2, tensor=2, compress="topk:1:full"), 4),
    row("data-pipeline-clip-small-batch", "full", MaskedBlocks, Mesh(data=2, pipeline=2, microbatches=4, clip_norm=CLIP), 4, **EMPTY_RANK),
    row("data-pipeline-chunks", "full", Sequences, Mesh(data=2, pipeline=2, chunks=TIME, microbatches=1), 4),
    row("pipeline-data-tied-clip-small-batch", "full", MaskedBlocks, Mesh(data=2, pipeline=3, outermost="pipeline", microbatches=2, clip_norm=CLIP), 6, **EMPTY_RANK),
    row("pipeline-data-tensor-sequence", "full", sgd_lm, Mesh(data=2, pipeline=2, tensor=2, outermost="pipeline", sequence=True), 8, **GRADIENTS),
    row("tensor-pipeline-sequence", "full", sgd_lm, Mesh(tensor=2, pipeline=2, sequence=True), 4, **GRADIENTS),
    # A stage skips the blocks before it, yet receives their sharded outputs. AdamW divides by values near zero here.
    row("tensor-pipeline-many-blocks", "full", partial(adamw_lm, layers=6), Mesh(tensor=2, pipeline=2, schedule="zbv"), 4, batch=8, steps=2, eval_every=1, tolerance=1e-7),
]
