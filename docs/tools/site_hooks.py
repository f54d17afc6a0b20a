"""MkDocs hooks that adapt pages written for GitHub to the site.

A link such as ``../examples/fine_tune.py`` leaves docs/. The site gets its own page for each such target.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parent
#: Matches code too, so that a link inside code is left alone.
CODE_OR_LINK = re.compile(r"(`+).*?\1|(?<=\]\()(?P<path>[^\s:#)]+)(?=[#)])", re.DOTALL)
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n"


def site_path(path: Path) -> Path:
    """Return where a file or folder of the repository is in the site's source."""
    if path.is_relative_to(DOCS) and path.suffix in (".md", ".png", ".svg"):
        return path.relative_to(DOCS)
    return Path("repository", f"{path.relative_to(ROOT)}.md")


def as_markdown(path: Path) -> str:
    """Return a Markdown file's text, or a page that shows a source file or lists a folder."""
    if path.suffix == ".md":
        header = "" if path.parent in (ROOT, DOCS) else UNSEARCHED
        return header + path.read_text("utf-8")
    if path.is_dir():
        names = sorted(child.name for child in path.glob("[!.]*") if child.is_file())
        body = "\n".join(f"- [`{name}`]({path.name}/{name})" for name in names)
    else:
        language = path.suffix.removeprefix(".") or path.name.lower()
        body = f"``````{language}\n{path.read_text('utf-8')}\n``````"
    return f"{UNSEARCHED}# `{path.relative_to(ROOT)}`\n\n{body}\n"


def relink(path: Path) -> tuple[str, list[Path]]:
    """Return the page for ``path`` with links that stay within the site, and the targets of those links."""
    targets = []

    def replace(match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        target = (path.parent / match["path"]).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            return match[0]  # MkDocs reports the broken link
        targets.append(target)
        return os.path.relpath(site_path(target), site_path(path).parent)

    return CODE_OR_LINK.sub(replace, as_markdown(path)), targets


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add a page for every file of the repository that the manual links to, directly or through another file."""
    pending = [(file, DOCS / file.src_uri) for file in files.documentation_pages()]
    while pending:
        file, path = pending.pop()
        file.content_string, targets = relink(path)
        for target in targets:
            uri = site_path(target).as_posix()
            if uri not in files.src_uris:
                added = File.generated(config, uri, content="", inclusion=InclusionLevel.NOT_IN_NAV)
                files.append(added)
                pending.append((added, target))
    return files


def on_page_content(html: str, **_: Any) -> str:
    """Remove the backslash that GitHub requires before a pipe in a table's code."""
    return re.sub(r"<td.*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)
