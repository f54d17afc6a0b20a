"""``--pattern auto``: ``forecast`` predicts a job's time in each layout, ``ranking`` decides, and ``search`` acts."""
