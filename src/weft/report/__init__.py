"""User-facing output of a run: the terminal views, the HTML report, traces and experiment trackers."""
