"""Training scripts that have a loop of their own: `weft launch` starts them, and they call `weft.attach`."""
