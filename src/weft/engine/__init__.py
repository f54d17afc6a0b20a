"""What all patterns are built from: the ``Pattern`` interface, the preflight and the training loop."""
