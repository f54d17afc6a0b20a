"""Checkpointing of state that a task, model or optimizer keeps in plain attributes or in a module's extra state."""
