"""Secure aggregation (Bonawitz et al. 2017): a server learns the sum of the clients' vectors and nothing else.

Each client adds two kinds of random mask to its vector. Pairwise masks cancel in the sum, and a self mask protects a
client that the server falsely reports as dropped. Both are secret-shared among the clients, so that any ``threshold``
of them can help to remove the masks that remain. ``messages`` lists the five phases.

This is the variant for an active server, on the complete graph: keys and the list of survivors are signed. All keys
and masks are bound to a ``context`` that the caller derives from the round and the model.
"""
