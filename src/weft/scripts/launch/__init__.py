"""The launcher's side of `weft launch`. It imports torch only for torchrun's options."""
