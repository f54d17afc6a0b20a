"""Utilities for the local machine: resource limits, resource usage and child processes."""
