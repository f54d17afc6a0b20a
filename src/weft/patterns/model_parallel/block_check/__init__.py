"""The ``split_blocks`` check, which compares the output and the gradients of one block of each kind.

An untrained model's loss hardly depends on its function, and not at all on how its gradients are summed. So while the
first rank runs the unsplit model for ``split_loss``, ``reference`` also differentiates a random linear function of some
blocks' outputs. ``comparison`` repeats that on the split model, with the same inputs to those blocks. Only sketches of
the results are kept and sent.
"""
