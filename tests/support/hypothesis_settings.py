"""Hypothesis settings for property tests in the unit tier."""

from __future__ import annotations

from hypothesis import settings

#: A quarter of the active profile's examples, so `--hypothesis-profile search` still draws more.
few_examples = settings(max_examples=settings().max_examples // 4)
