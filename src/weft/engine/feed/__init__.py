"""The data feed: which examples a worker reads in each step, and how they become a batch."""
