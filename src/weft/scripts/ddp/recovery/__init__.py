"""`weft launch --recover`, which saves and resumes unmodified ``Trainer`` and Lightning scripts.

A checkpoint is taken when the first batch of a step has been loaded, and when a call of the training method ends. The
framework's own resume only leads its loop back to that batch. There, ``training_call`` restores the ``live_state`` and
verifies it, which also undoes what the script's hooks did when they ran again.

``calls`` finds the checkpoints that belong to a call, ``checkpoints`` stores them, and ``outputs`` rolls the script's
own files back. ``trainer`` and ``lightning`` implement ``framework`` for one library each.
"""
