"""Changes the settings of a run that is out of memory. Start with ``policy.py``."""
