"""Planning of a run: collect facts about the task, resolve "auto" settings, and predict the cost."""
