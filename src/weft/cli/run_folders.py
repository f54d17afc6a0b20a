"""The commands that read a run folder: diff, export, suggest, report, trace and ckpt."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from weft.cli.arguments import (
    Json,
    RunArgument,
)
from weft.cli.console import echo, print_json
from weft.errors import reject_urls
from weft.storage.run_folder import EVENTS, RunFolder


def diff(
    run_a: RunArgument,
    run_b: RunArgument,
    json_: Json = False,
) -> None:
    """Compare the final parameters of two runs.

    Prints the largest difference, both absolute and relative to the global parameter norm of the first run.
    """
    from weft.finished_run.difference import diff_runs

    found = diff_runs(run_a, run_b)
    if json_:
        print_json({"max_abs": found.max_abs, "name": found.name, "relative_to_norm": found.relative_to_norm})
    elif not found.name:
        echo("largest difference 0: all parameters are equal")
    else:
        echo(
            f"largest difference {found.max_abs:.3g} (in {found.name}), "
            f"{found.relative_to_norm:.3g} of the global norm of {run_a}"
        )


def export(
    run_dir: RunArgument,
    to: Annotated[
        str,
        typer.Option(
            help="The format: safetensors, torch for a state_dict saved with torch.save, or huggingface for a folder "
            "that from_pretrained loads."
        ),
    ] = "safetensors",
    output: Annotated[
        Path | None,
        typer.Option(
            help="The output file or folder. [default: model.safetensors, model.pt or huggingface in the run folder]"
        ),
    ] = None,
    step: Annotated[
        int | None, typer.Option(help="Export the checkpoint of this step. [default: the latest intact one]")
    ] = None,
    best: Annotated[bool, typer.Option("--best", help="Export the checkpoint kept by --keep-best.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Overwrite the output if it exists.")] = False,
    json_: Json = False,
) -> None:
    """Export a model for plain PyTorch or Hugging Face."""
    reject_urls(output=output)
    RunFolder.open(run_dir)  # fail before the slow torch import
    from weft.finished_run.model_export import export as write

    done = write(run_dir, to, output, step=step, best=best, force=force)
    for why in done.skipped:
        echo(f"warning: Skipped a checkpoint that cannot be loaded: {why}", stderr=True)
    for warning in done.warnings:
        echo(f"warning: {warning}", stderr=True)
    if json_:
        print_json({"path": str(done.path), "step": done.step, "tensors": done.num_tensors, "bytes": done.bytes})
    else:
        echo(f"{done.path}  step {done.step}  {done.num_tensors} tensors  {done.bytes / 1e6:.2f} MB")


def suggest(
    run_dir: RunArgument,
    text: Annotated[str | None, typer.Argument(help="The text to continue. [default: read lines from stdin]")] = None,
) -> None:
    """Suggest the next word with a trained `keyboard` model."""
    from weft.finished_run.text_suggestions import suggester

    ask = suggester(run_dir)
    if text is not None:
        echo("  ".join(ask(text)))
        return
    typed = sys.stdin.isatty()
    print("> " * typed, end="", flush=True)
    for line in sys.stdin:
        echo("  ".join(ask(line)))
        print("> " * typed, end="", flush=True)


def report(
    run_dir: RunArgument,
    out: Annotated[Path | None, typer.Option(help="The output file. [default: report.html in the run folder]")] = None,
) -> None:
    """Write an HTML report of a run.

    The report shows learning curves, timings, network traffic and events, and works offline.
    """
    from weft.report.html import write_report

    echo(write_report(run_dir, out))


def trace(
    run_dir: RunArgument,
    out: Annotated[Path | None, typer.Option(help="The output file. [default: trace.json in the run folder]")] = None,
) -> None:
    """Write the trace of a run whose launcher was killed.

    Other runs with --trace write their trace automatically when they end.
    """
    from weft.events import read_events
    from weft.report.trace import merge
    from weft.storage.run_folder import SPANS, TRACE

    reject_urls(out=out)
    folder = RunFolder.open(run_dir, EVENTS, SPANS)
    echo(merge(folder.path / SPANS, out or folder.outputs / TRACE, read_events(folder.events)))


def ckpt_list(run_dir: RunArgument) -> None:
    """List the checkpoints of a run, oldest first.

    Shows their validation metrics and marks the best one.
    """
    folder = RunFolder.open(run_dir, EVENTS)
    from weft.finished_run.checkpoint_list import describe_checkpoints

    echo("\n".join(describe_checkpoints(folder)) or "no checkpoints yet")


def ckpt_verify(run_dir: RunArgument) -> None:
    """Verify the integrity of every checkpoint.

    Exits with status 1 if a checkpoint is damaged.
    """
    from weft.resilience import checkpoint

    paths = checkpoint.list_checkpoints(RunFolder.open(run_dir).stored_checkpoints)
    bad = 0
    for path in paths:
        problems = checkpoint.verify(path)
        bad += bool(problems)
        echo(f"{path}  {'good' if not problems else 'DAMAGED: ' + '; '.join(problems)}")
    if not paths:
        echo("no checkpoints yet")
    if bad:
        raise typer.Exit(1)
