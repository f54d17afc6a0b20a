"""Scripts that call `weft.attach()` and hand their model, optimizer and loader to `run.prepare`."""
