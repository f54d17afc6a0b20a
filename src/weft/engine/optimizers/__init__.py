"""Helpers for a task's optimizer and scheduler, and the options of the outer optimizer."""
