"""The phases of the preflight. ``trial.collect_facts`` lists them in order."""
