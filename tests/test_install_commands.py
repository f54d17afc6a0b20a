"""The package named weft on PyPI is an unrelated project, so nothing may install Weft by name."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
SUFFIXES = {".py", ".md", ".toml", ".txt", ".sh", ".yaml", ".yml", ".html", ".ipynb", ".sbatch", ""}
#: An extra counts even without "pip install" before it, because a message can span several lines.
BY_NAME = re.compile(r"""weft\[(?<![\w/]weft\[)|pip3? install (-\S+ )*["']?weft(?![\w/-])""")


@pytest.mark.parametrize(
    ("text", "is_by_name"),
    [
        ('pip install "weft[s3]"', True),
        ("f\"'weft[{name}]'.\"", True),
        ("pip install -U weft", True),
        ('pip install ".[s3]"', False),
        ('pip install "/weft[tasks]"', False),
    ],
)
def test_regex_matches_installs_by_name_but_not_by_path(text, is_by_name):
    assert bool(BY_NAME.search(text)) == is_by_name


def test_nothing_installs_weft_by_name():
    paths = [path for pattern in ("*.md", "src/weft/**/*", "docs/**/*", "examples/**/*") for path in ROOT.glob(pattern)]
    files = [path for path in paths if path.suffix in SUFFIXES and path.is_file()]
    assert len(files) > 100
    found = [str(file.relative_to(ROOT)) for file in files if BY_NAME.search(file.read_text(errors="replace"))]
    assert not found, 'Name the third-party package, or write pip install ".[extra]" for use in the clone.'
