"""Terminal output of a study: a line per ended trial, then the results table and the best trial's command."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rich import box
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from weft.report.formatting import format_share
from weft.report.status_display import StatusDisplay
from weft.report.widgets import braille_curve
from weft.tools.tuning import table
from weft.tools.tuning.definition import Definition
from weft.tools.tuning.importance import importance_caveat
from weft.tools.tuning.results import PAGE, Study, Trial
from weft.tools.tuning.watcher import SearchWatcher

MAX_ROWS = 12  # rows printed after a search; --show prints all
CURVE_WIDTH = 10


class StudyDisplay(StatusDisplay, SearchWatcher):
    first_status = "Checking the task and the search space"

    def on_begin(self, definition: Definition, join_command: str) -> None:
        self.metrics = [goal.metric for goal in definition.goals]
        goals = ", ".join(f"{goal.metric} ({goal.direction})" for goal in definition.goals)
        self.print(f"Searching {', '.join(each.name for each in definition.space)} to optimize {goals}.")
        self.print(f"To add a launcher, or to resume after Ctrl-C, run: {join_command}")

    def on_turn(self, trials: Sequence[Trial], total: int, running: Mapping[int, float], warned: Sequence[str]) -> None:
        super().on_turn(trials, total, running, warned)
        progress = ", ".join(f"trial {number} at {format_share(part)}" for number, part in running.items())
        ended = sum(trial.ended for trial in trials)
        total = max(total, len(trials))
        idle = "finishing" if ended == total else "waiting for other launchers"
        self.set_status(f"{ended} of {total} ended · {progress or idle}")

    def on_end(self, trial: Trial) -> None:
        what = table.format_params(trial) if trial.repeat_of is None else f"trial {trial.repeat_of} with another seed"
        how: str = trial.state
        if trial.failure:
            how += f": {trial.failure.strip().splitlines()[0]}"
        else:
            figures = ", ".join(f"{name} {table.format_goal(name, trial.metrics[name])}" for name in self.metrics)
            how += f" at step {trial.steps}, {figures}"
        self.print(f"trial {trial.number} ({what}): {how}")

    def on_killed(self, trial: Trial, why: str) -> None:
        self.print(f"trial {trial.number}: {why}; resuming from its latest checkpoint")

    def show(self, study: Study, whole: bool) -> None:
        """Print the results. The last line is the command that reproduces a winning trial."""
        has_curves = any(trial.curve for trial in study.trials)
        names = list(table.columns(study))
        if has_curves:
            names.append("train loss")
        heads = [Column(Text(name), no_wrap=True) for name in names]
        shown = Table(*heads, box=box.SIMPLE_HEAD, pad_edge=False, padding=(0, 1, 0, 0))
        rows = list(zip(study.ranking, table.rows(study)))
        front = study.front
        listed = rows if whole else rows[: max(MAX_ROWS, len(front))]
        for trial, row in listed:
            curve = braille_curve(trial.curve, CURVE_WIDTH, 1)[0] if trial.curve else ""
            cells = [*row, curve] if has_curves else row
            shown.add_row(*map(Text, cells), style="bold green" if trial in front else "")
        shown.width = self.console.measure(shown, options=self.console.options.update_width(1000)).maximum
        self.console.print(Text(f"\n{table.title(study)}", "bold"), shown, crop=False)  # never truncate a number
        if len(rows) > shown.row_count:
            hidden = len(rows) - shown.row_count
            more = "1 more trial is" if hidden == 1 else f"{hidden} more trials are"
            self.print(f"{more} not shown. See the HTML page, or use --show.")
        if study.importance:
            self.print("importance: " + ", ".join(f"{name} {format_share(x)}" for name, x in study.importance.items()))
            if caveat := importance_caveat(study.ranking):
                self.print(caveat)
        for line in table.remarks(study):
            self.print(line)
        if (study.folder / PAGE).exists():
            self.print(f"page  {study.folder / PAGE}")
        for words, command in table.winners(study):
            self.print(f"\n{words}\n{command}")


class ApiStudyDisplay(StudyDisplay):
    """The display of ``weft.tune``, which issues warnings as Python warnings."""

    on_warning = SearchWatcher.on_warning


def print_study(study: Study, console: Console) -> None:
    StudyDisplay(console).show(study, whole=False)
