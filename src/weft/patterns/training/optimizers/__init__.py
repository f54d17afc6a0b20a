"""What patterns need of a task's optimizer and schedule: their state by name, which can step parts, and an outer one."""
