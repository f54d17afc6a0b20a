"""Hypothesis settings for property tests that are too expensive for the unit tier at the default number of examples."""

from hypothesis import settings

#: A quarter of the active profile's examples, so `--hypothesis-profile search` still widens the search.
few_examples = settings(max_examples=settings().max_examples // 4)
