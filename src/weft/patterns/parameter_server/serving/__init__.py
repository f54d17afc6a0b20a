"""The data path of a server: receiving gradients, updating shards and answering reads."""
