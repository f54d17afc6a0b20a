"""Generator of comparison.png, report.png and tuning.png, which show parts of three HTML reports.

It needs Chromium. The first two show timings, so run it on an idle machine.

Usage: python -m docs.tools.make_screenshots [comparison] [report] [tuning]
"""

from __future__ import annotations

import base64
import runpy
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests.support.services.browser import browser

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
IMAGES = Path(__file__).resolve().parents[1] / "images"
COMPARE = runpy.run_path(str(EXAMPLES / "demo.py"))["COMPARE"]
WIDTH = 1200
MARGIN = 8


class Picture(NamedTuple):
    command: str  # ends with the option that names its folder
    page: str
    first_element: str  # a CSS selector
    last_element: str


PICTURES = {
    # The first two commands are those of `make demo` and of tuning.md.
    "comparison": Picture(
        f"{COMPARE} --device cpu --run-dir",
        page="comparison.html",
        first_element=".race",
        last_element="#table table",
    ),
    "tuning": Picture(
        "tune digits --space lr=1e-4..1:log --space momentum=0..0.99 --trials 24 --study",
        page="study.html",
        first_element="h1",
        last_element="section:nth-of-type(2)",
    ),
    "report": Picture(
        "run digits --workers 2 --eval-every 40 --run-dir",
        page="report.html",
        first_element="h1",
        last_element="#time",
    ),
}


def draw(picture: Picture) -> bytes:
    """Run the picture's command, and return its part of the report as a PNG."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "examples").symlink_to(EXAMPLES)
        weft = [sys.executable, "-m", "weft"]
        subprocess.run([*weft, *picture.command.split(), "result"], cwd=folder, check=True)
        if picture.page == "report.html":
            subprocess.run([*weft, "report", "result"], cwd=folder, check=True)
        with browser(Path(folder, "profile")) as tab:
            tab.ask("Emulation.setScrollbarsHidden", hidden=True)  # as in the screenshot, or the page would shift
            tab.open(Path(folder, "result", picture.page), WIDTH)
            top = tab.value(f"document.querySelector({picture.first_element!r}).getBoundingClientRect().top")
            bottom = tab.value(f"document.querySelector({picture.last_element!r}).getBoundingClientRect().bottom")
            clip = {"x": 0, "y": top - MARGIN, "width": WIDTH, "height": bottom - top + 2 * MARGIN, "scale": 1}
            shot = tab.ask("Page.captureScreenshot", captureBeyondViewport=True, clip=clip)
    return base64.b64decode(shot["data"])


if __name__ == "__main__":
    for name in sys.argv[1:] or PICTURES:
        (IMAGES / f"{name}.png").write_bytes(draw(PICTURES[name]))
