"""The command-line interface. Commands are thin wrappers around the Python API and import torch only if needed."""

from __future__ import annotations

import sys

import typer

from weft.cli import doctor, listings, many_runs, run_folders, scripts, sites, training
from weft.cli.command_classes import Command, Group
from weft.cli.exit_status import exit_status_of

app = typer.Typer(
    cls=Group,
    context_settings={"help_option_names": ["--help", "-h"], "max_content_width": 120},
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help="Train a PyTorch task with any distributed training pattern. To get started: weft run digits --workers 2",
)
app.callback()(listings.common)
app.command("run", cls=training.TrainingCommand)(training.run)
app.command("explain", cls=training.TrainingCommand)(training.explain)
app.command(cls=scripts.LaunchCommand, context_settings={"allow_interspersed_args": False})(scripts.launch)
for command in (
    many_runs.compare,
    many_runs.tune,
    many_runs.chaos,
    training.resume,
    training.join,
    sites.serve,
    sites.site,
    training.key,
    training.probe,
    doctor.doctor,
    run_folders.runs,
    run_folders.diff,
    run_folders.export,
    run_folders.suggest,
    run_folders.report,
    run_folders.trace,
    listings.tasks,
    listings.patterns,
    listings.version,
):
    app.command(cls=Command)(command)

ckpt = typer.Typer(cls=Group, no_args_is_help=True, help="List, verify or prune the checkpoints of a run.")
ckpt.command("list", cls=Command)(run_folders.ckpt_list)
ckpt.command("verify", cls=Command)(run_folders.ckpt_verify)
ckpt.command("prune", cls=Command)(run_folders.ckpt_prune)
app.add_typer(ckpt, name="ckpt")


def main() -> None:
    sys.exit(exit_status_of(app))
