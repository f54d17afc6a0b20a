"""The private names of torch behind the links that run on its process groups."""

from weft.internals.feature import Feature

PROCESS_GROUPS = Feature(
    "A link over Gloo or NCCL",
    {
        "torch.distributed:ProcessGroupGloo": "_allgather_base",
        "torch.distributed:ProcessGroupGloo._Options": "_devices _threads",
        "torch._C._distributed_c10d": "PrefixStore Store",
        "torch._C._distributed_c10d:Backend.Options": "_timeout",
    },
    alternative="use --link tcp",
)

#: The function of ``torch._C._distributed_c10d`` that reads NCCL's flight recorder. Only CUDA builds have it, and Weft
#: works without it, so it is not part of a feature. `weft doctor` checks it.
NCCL_TRACE = "_dump_nccl_trace_json"
