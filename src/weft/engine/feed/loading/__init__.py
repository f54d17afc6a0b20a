"""The input pipeline: keyed random numbers, loader processes, streams and the state of datasets."""
