"""The launcher's side of `weft launch`. It does not import torch."""
