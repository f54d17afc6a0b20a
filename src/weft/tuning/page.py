"""A study as one page that opens offline, study.html."""

from __future__ import annotations

import jinja2

from weft.config import REPORT, RunFolder, write_whole
from weft.errors import RunFolderError, cure_of
from weft.report.html import render
from weft.report.html_elements import html_table
from weft.tuning import pictures, table
from weft.tuning.results import PAGE, Study


def write_page(study: Study) -> None:
    """And the reports of the trials that it recommends; `weft report` writes that of any other."""
    environment = jinja2.Environment(
        loader=jinja2.ChoiceLoader([jinja2.PackageLoader("weft.tuning"), jinja2.PackageLoader("weft.report")]),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
    )
    page = environment.get_template("study.html.j2").render(
        study=study, pictures=pictures, table=table, html_table=html_table
    )
    try:
        for folder in map(study.run_dir, study.front):
            if folder.is_dir() and not (folder / REPORT).exists():
                write_whole(folder / REPORT, render(RunFolder.open(folder)).encode())
        write_whole(study.folder / PAGE, page.encode())
    except OSError as error:
        raise RunFolderError(
            f"cannot write {str(study.folder / PAGE)!r}: {error.strerror}. {cure_of(error)}; --show writes it again."
        ) from error
