"""The rule for warnings: at most three sentences, followed by one page of the manual."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def checked_warning(text: str) -> str:
    """Assert that ``text`` follows the rule, and return it."""
    parts = re.fullmatch(r"(.*) \(see (docs/\w+\.md)\)", text, re.DOTALL)
    assert parts, f"The warning names no page: {text}"
    body, page = parts.groups()
    assert (ROOT / page).is_file(), f"The warning's page does not exist: {text}"
    assert not re.search(r"docs/\w+\.md", body), f"The warning names two pages: {text}"
    assert len(re.split(r"(?<!\.)\.\s+", body)) <= 3, f"The warning has more than three sentences: {text}"
    return text
