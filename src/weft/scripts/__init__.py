"""Support for scripts with their own training loop. `weft launch` starts them, and they call `weft.attach`."""
