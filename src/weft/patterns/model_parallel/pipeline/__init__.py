"""Pipeline parallelism: consecutive blocks of a model run as stages on different workers."""
