"""The check that dividing a batch keeps its loss and its gradient. ``check.py`` is the entry point."""
