"""The built-in patterns, with one folder per family."""
