"""The self-contained HTML page of a study, study.html."""

from __future__ import annotations

from weft.errors import RunFolderError, remedy_for
from weft.report.html import render
from weft.report.html_elements import html_table
from weft.report.templating import render_template
from weft.storage.atomic import write_atomically
from weft.storage.run_folder import REPORT, RunFolder
from weft.tools.tuning import pictures, table
from weft.tools.tuning.results import PAGE, Study


def write_page(study: Study) -> None:
    """Write study.html, and a run report for each trial on the Pareto front that does not have one yet."""
    page = render_template(
        "weft.tools.tuning",
        "study.html.j2",
        study=study,
        winners=table.winners(study),
        pictures=pictures,
        table=table,
        html_table=html_table,
    )
    try:
        for folder in map(study.run_dir, study.front):
            if folder.is_dir() and not (folder / REPORT).exists():
                write_atomically(folder / REPORT, render(RunFolder.open(folder)).encode())
        write_atomically(study.folder / PAGE, page.encode())
    except OSError as error:
        remedy = remedy_for(error) or "Make sure that the folder is writable"
        raise RunFolderError(
            f"Cannot write {str(study.folder / PAGE)!r}: {error.strerror}. {remedy}. Then run `weft tune` with --show "
            "to write the page again."
        ) from error
