"""``weft.TrainerTask``, which takes its parts from a Hugging Face ``Trainer``.

transformers is imported only inside functions, so that Weft works without it.
"""
