"""The preflight of the model-parallel patterns, which checks that a model can be split, and determines how."""
