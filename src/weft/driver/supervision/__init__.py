"""Supervision of a running job: event handling, failures, restarts and the final result."""
