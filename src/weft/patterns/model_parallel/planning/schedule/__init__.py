"""Plans pipeline schedules. Nothing in this package imports torch or communicates.

``partition`` splits blocks into stages. ``schedules`` generates each rank's list of actions. ``channels`` checks these
lists for deadlocks and derives the message order. ``simulate`` predicts time and memory, and ``choose`` ranks the
schedules.
"""
