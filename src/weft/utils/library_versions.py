"""The versions of the libraries that a task runs with. An upgrade may change a result without any state being lost."""

from __future__ import annotations

import glob
import sys
from collections.abc import Mapping

from weft.utils.digests import hex_digest

LIBRARIES = "libraries"  # the key in a checkpoint's metadata


def library_versions() -> dict[str, str]:
    """Return the version of each imported package that states one, and a digest of all installed versions."""
    installed = {name for folder in sys.path for name in glob.glob("*.dist-info", root_dir=folder)}
    versions = {"*": hex_digest(" ".join(sorted(installed)), 8)}
    for name, module in list(sys.modules.items()):
        if "." not in name and name not in sys.stdlib_module_names:
            version = getattr(module, "__dict__", {}).get("__version__")  # getattr could import a lazy package
            if isinstance(version, str):
                versions[name] = str(version)
    return versions


def is_upgraded(then: Mapping[str, str], now: Mapping[str, str]) -> bool:
    """Return True if a version has changed. Releases of Weft that recorded none count as another version."""
    return not then or any(now.get(name, version) != version for name, version in then.items())
