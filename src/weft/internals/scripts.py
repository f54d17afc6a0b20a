"""The private names behind torchrun's options and attached scripts."""

from weft.internals.feature import Feature

TORCHRUN = Feature(
    "`weft launch` with torchrun's options",
    {
        "torch.distributed.elastic.agent.server.local_elastic_agent:LocalElasticAgent": "_exit_barrier "
        "_monitor_workers _remaining_restarts _rendezvous _shutdown _start_workers",
        "torch.distributed.launcher.api": "LocalElasticAgent",
    },
    alternative="use --workers and --hosts",
)

ATTACHED = Feature(
    "weft.attach()",
    {
        "torch._C:_functions.DivBackward0": "_saved_other",
        "torch._C:_functions.MulBackward0": "_saved_self",
        "torch._C:_functions.SumBackward1": "_input_metadata _saved_dim",
        "torch.nn.modules.module:_WrappedHook": "hook",
    },
    alternative="use DistributedDataParallel under `weft launch`",
)

#: No result depends on this, and ``--metric`` works without it, so it is never required.
LIGHTNING_METRICS = Feature(
    "Recording Lightning's metrics",
    {"lightning.pytorch.trainer.connectors.logger_connector.logger_connector:_LoggerConnector": "log_metrics"},
    library="lightning",
)
