"""The ``sharded`` axis, which shards every parameter with FSDP and gathers one block at a time."""
