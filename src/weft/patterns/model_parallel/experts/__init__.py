"""Whole experts on each worker, for the ``sharded`` and ``tensor`` axes."""
