"""The buffers that hold gradients, and what happens to gradients before they are exchanged."""
