"""Imports the files that define users' tasks and patterns, as they were when the run started."""
