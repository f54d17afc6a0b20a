"""The code that runs inside each worker or server process."""
