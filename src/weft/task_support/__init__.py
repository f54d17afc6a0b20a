"""The implementation of the members that ``Task`` provides: its progress, log, hooks and count of examples."""
