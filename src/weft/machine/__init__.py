"""Utilities for the local machine: resource limits, resource usage, child processes and Linux system calls."""
