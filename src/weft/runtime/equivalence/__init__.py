"""The processes of ``--check-equivalence``, which compares the first distributed steps with a single process."""
