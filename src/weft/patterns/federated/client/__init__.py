"""The client side of federated learning: local training, personalization, evaluation and upload."""

from weft.internals.training import TRAINING

TRAINING.require()  # sites and Flower apps train clients without the checks that precede a run
