"""``weft launch --check-equivalence``: compare a script's first steps on several workers with a single process.

The launcher runs two trials before the real launch. In the first, a single process records its examples,
random numbers and gradients. In the second, the workers replay the examples and random numbers (``replay``) and compare
their gradients (``trial``). Files that the script overwrites during a trial are restored afterwards (``file_guard``).
"""
