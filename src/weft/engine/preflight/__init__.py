"""The preflight, which runs one trial step to measure a task and find its mistakes before any worker starts."""
