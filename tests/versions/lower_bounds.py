"""Print pip constraints that pin each requirement in pyproject.toml to its lower bound."""

import re
import tomllib
from pathlib import Path

#: Bounds that are tested with their last patch release.
PATCHED = {"torch==2.9": "torch==2.9.1"}

project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
for requirements in (project["dependencies"], *project["optional-dependencies"].values()):
    for requirement in requirements:
        if bound := re.match(r"([\w-]+)>=([\d.]+)", requirement):
            pin = f"{bound[1]}=={bound[2]}"
            print(PATCHED.get(pin, pin))
