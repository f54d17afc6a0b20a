"""Reading and comparing the user's objects, and the state of random generators."""
