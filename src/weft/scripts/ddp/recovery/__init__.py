"""`weft launch --recover`, which saves and resumes unmodified ``Trainer`` and Lightning scripts."""
