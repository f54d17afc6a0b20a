"""The "Outliers" section of a large run: the workers that were slower or used more memory than the others."""

from __future__ import annotations

from markupsafe import Markup

from weft.report.formatting import Formatter, format_members
from weft.report.history import History
from weft.report.html_elements import html_table, markup, note
from weft.report.worker_group import MAX_OUTLIERS, OUTLIER_FACTOR
from weft.utils.formatting import format_bytes, format_seconds

MEASURES: tuple[tuple[str, str, Formatter], ...] = (
    ("work_s", "Compute and data loading per step", format_seconds),
    ("peak_rss_bytes", "Peak memory", format_bytes),
    ("peak_gpu_bytes", "Peak GPU memory", format_bytes),
)
COLUMNS = ("process", "highest", "median worker then", "intervals", "first at step", "last at step")
EXPLANATION = (
    'In the following sections, "other workers" is the mean of all workers except worker 0 and the leader, and its '
    "peak memory is their highest. This section lists the workers that exceeded the median by more than "
    f"{OUTLIER_FACTOR - 1:.0%} in some interval, with the largest total excess first."
)


def outliers(history: History) -> Markup:
    tables = Markup("")
    for measure, title, text in MEASURES:
        ranked = sorted(history.outliers[measure].items(), key=lambda item: -item[1].excess)
        rows = []
        for member, each in ranked[:MAX_OUTLIERS]:
            worker = format_members("worker", [member])
            rows.append(
                (worker, text(each.highest), text(each.median), each.intervals, each.first_step, each.last_step)
            )
        if rows:
            tables += html_table(COLUMNS, rows, title)
    return markup("<p>{}</p>", EXPLANATION) + (tables or note("No worker stands out."))
