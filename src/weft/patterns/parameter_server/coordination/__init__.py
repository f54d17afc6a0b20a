"""The parts of a server that hand out work and close batches, and by which another comes to lead."""
