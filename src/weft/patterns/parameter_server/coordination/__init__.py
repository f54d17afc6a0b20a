"""The coordinator, which assigns work and schedules parameter updates, and its replacement after a failure."""
