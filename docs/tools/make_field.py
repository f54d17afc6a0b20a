"""Generator of field.png, which shows four sensors' patches of a photograph and their reconstructions of it.

Usage: python docs/tools/make_field.py
"""

from __future__ import annotations

import base64
import io
import tempfile
from pathlib import Path

import torch
from PIL import Image, ImageDraw

import weft
from weft.events import read_events
from weft.storage.run_folder import RunFolder
from weft.tasks.field import HEIGHT, PATCHES, WIDTH, read_photograph

SENSORS, STEPS = (1, 6, 8, 14), (25, 100, 750)
SCALE, GAP, HEAD = 2, 8, 20


def patch_of(sensor: int) -> Image.Image:
    """Return the photograph with everything outside the sensor's patch grayed out."""
    photograph = read_photograph()
    seen = torch.full_like(photograph, 0.85)
    row, column = divmod(sensor, PATCHES)
    part = (
        slice(row * HEIGHT // PATCHES, (row + 1) * HEIGHT // PATCHES),
        slice(column * WIDTH // PATCHES, (column + 1) * WIDTH // PATCHES),
    )
    seen[part] = photograph[part]
    return Image.fromarray((seen * 255).to(torch.uint8).numpy())


def main() -> None:
    pictures: dict[tuple[int, int], Image.Image] = {}
    with tempfile.TemporaryDirectory() as folder:
        run_dir = Path(folder) / "run"
        settings = {"workers": 16, "partition": "contiguous", "cluster": "inprocess", "eval_every": 25}
        result = weft.run("field", weft.Gossip(), run_dir=run_dir, **settings)
        for event in read_events(RunFolder(run_dir).events):
            if event.kind == "picture" and event.step in STEPS:
                with Image.open(io.BytesIO(base64.b64decode(event.values["png"]))) as image:
                    pictures[event.member, event.step] = image.copy()
    width, height = SCALE * WIDTH + GAP, SCALE * HEIGHT + GAP
    page = Image.new("RGB", (width * (1 + len(STEPS)) - GAP, HEAD + height * len(SENSORS) - GAP), "white")
    draw = ImageDraw.Draw(page)
    for column, title in enumerate(["what a sensor sees", *(f"after {step} steps" for step in STEPS)]):
        draw.text((column * width + 2, 3), title, fill="black")
    for row, sensor in enumerate(SENSORS):
        for column, image in enumerate([patch_of(sensor), *(pictures[sensor, step] for step in STEPS)]):
            large = image.resize((SCALE * WIDTH, SCALE * HEIGHT), Image.Resampling.LANCZOS)
            page.paste(large, (column * width, HEAD + row * height))
    page.quantize(128).save(Path(__file__).parents[1] / "images" / "field.png", optimize=True)
    print(f"{result.metrics['psnr']:.2f} dB")


if __name__ == "__main__":
    main()
