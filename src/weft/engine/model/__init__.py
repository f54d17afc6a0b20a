"""A model on its device: placement, precision, blocks, parameters and buffers."""
