"""The client side of federated learning: local training, personalization, evaluation and upload."""
