"""The commands for run folders: runs, diff, export, suggest, report, trace and ckpt."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from weft.cli.arguments import (
    Json,
    RunArgument,
)
from weft.cli.console import echo, print_json
from weft.errors import ConfigError, reject_urls
from weft.storage.run_folder import EVENTS, REPORT, RunFolder
from weft.utils.disk_usage import size_of
from weft.utils.manual_pages import with_page
from weft.utils.shell_commands import weft_command
from weft.utils.urls import is_url


def _warn(text: str, page: str) -> None:
    echo(f"warning: {with_page(text, page)}", stderr=True)


def diff(
    run_a: RunArgument,
    run_b: RunArgument,
    json_: Json = False,
) -> None:
    """Compare the final parameters of two runs.

    Prints the largest difference, both absolute and relative to the global parameter norm of the first run.
    """
    from weft.finished_run.difference import diff_runs

    difference = diff_runs(run_a, run_b)
    if json_:
        print_json(
            {"max_abs": difference.max_abs, "name": difference.name, "relative_to_norm": difference.relative_to_norm}
        )
    elif not difference.name:
        echo("largest difference 0: all parameters are equal")
    else:
        echo(
            f"largest difference {difference.max_abs:.3g} (in {difference.name}), "
            f"{difference.relative_to_norm:.3g} of the global norm of {run_a}"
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
    dtype: Annotated[
        str | None,
        typer.Option(
            help="Convert floating-point weights to bfloat16, float16 or float32. [default: the checkpoint's dtypes]"
        ),
    ] = None,
    json_: Json = False,
) -> None:
    """Export a model for plain PyTorch or Hugging Face."""
    reject_urls(output=output)
    RunFolder.open(run_dir)  # fail before the slow torch import
    from weft.finished_run.model_export import export as write

    done = write(run_dir, to, output, step=step, best=best, force=force, dtype=dtype)
    for why in done.skipped:
        _warn(f"Skipped a checkpoint that cannot be loaded: {why}", "resume")
    for warning in done.warnings:
        _warn(warning, "pretrained")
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


def runs(
    folder: Annotated[Path, typer.Argument(help="The folder that contains the runs.")] = Path("runs"),
    json_: Json = False,
) -> None:
    """List runs with their status, best metric and size, and this machine's copies of other hosts' runs.

    The metric is that of --keep-best, a script's main metric, or else the validation loss.
    """
    from weft.tools.run_list import format_runs, list_copies, list_runs

    reject_urls(folder=folder)
    listed, subfolders = list_runs(folder)
    copies = list_copies(folder)
    if json_:
        return print_json({"runs": list(map(vars, listed)), "folders": subfolders, "copies": list(map(vars, copies))})
    echo(format_runs(listed) if listed else f"no runs in {folder}")
    for run in listed:
        if run.error:
            _warn(f"Cannot read {run.run_dir}: {run.error}", "runs")
    for subfolder in subfolders:
        echo(f"more runs: {weft_command('runs', subfolder)}")
    if copies:
        echo(f"\nThis machine keeps these copies of other hosts' runs:\n{format_runs(copies)}")


def report(
    run_dir: Annotated[list[str], typer.Argument(help="The folder or URL of each run.")],
    output: Annotated[
        Path | None,
        typer.Option(help="The output file. [default: report.html in the run folder, or runs.html for several runs]"),
    ] = None,
    watch: Annotated[
        bool, typer.Option("--watch", help="Serve the report on 127.0.0.1, and update it during training.")
    ] = False,
    port: Annotated[
        int | None, typer.Option(min=0, max=65535, help="The port of --watch. [default: any free one]")
    ] = None,
) -> None:
    """Write or watch an HTML report of one or more runs.

    The report shows learning curves, timings, network traffic and events, and works offline. For several runs, it
    overlays their curves and lists the settings that differ.
    """
    from weft.finished_run.joint_report import render_runs
    from weft.report.html import write_page
    from weft.report.watching import ReportServer, wait_for_start

    reject_urls(output=output)
    if watch and output:
        raise ConfigError("--watch serves the report and writes no file. Omit --watch or --output.")
    if watch and any(map(is_url, run_dir)):
        raise ConfigError("--watch needs a local run, because each update would download the whole log. Omit --watch.")
    if port is not None and not watch:
        raise ConfigError("--port has no effect without --watch. Add --watch, or omit --port.")
    if watch:
        for each in run_dir:
            wait_for_start(Path(each), partial(echo, flush=True))
    folders = [RunFolder.open(each, EVENTS) for each in run_dir]
    if watch:
        with ReportServer(folders, partial(render_runs, folders), port or 0) as server:
            echo(f"Serving the report at {server.url} (press Ctrl-C to stop)", flush=True)
            server.serve_forever()
    else:
        default = folders[0].outputs / REPORT if len(folders) == 1 else Path("runs.html")
        echo(write_page(render_runs(folders), output or default))


def trace(
    run_dir: RunArgument,
    output: Annotated[
        Path | None, typer.Option(help="The output file. [default: trace.json in the run folder]")
    ] = None,
) -> None:
    """Write the trace of a run whose launcher was killed.

    Other runs with --trace write their trace automatically when they end.
    """
    from weft.events import read_events
    from weft.report.trace import merge
    from weft.storage.run_folder import SPANS, TRACE

    reject_urls(output=output)
    folder = RunFolder.open(run_dir, EVENTS, SPANS)
    echo(merge(folder.path / SPANS, output or folder.outputs / TRACE, read_events(folder.events)))


def ckpt_list(run_dir: RunArgument) -> None:
    """List the checkpoints of a run, oldest first.

    Each line shows the validation metrics. The best checkpoint is marked, as are those that only
    `weft ckpt prune` deletes.
    """
    folder = RunFolder.open(run_dir, EVENTS)
    from weft.finished_run.checkpoint_list import describe_checkpoints

    echo("\n".join(describe_checkpoints(folder)) or "no checkpoints yet")


def ckpt_prune(
    run_dir: RunArgument,
    keep: Annotated[int, typer.Option(min=1, help="The number of newest intact checkpoints to keep.")] = 1,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be deleted.")] = False,
) -> None:
    """Delete old checkpoints to free space.

    The newest intact checkpoint and the one kept by --keep-best are never deleted. The models with which an
    extended run had finished are deleted like other old checkpoints. The run must not be active.
    """
    from weft.finished_run.checkpoint_pruning import prune_run
    from weft.utils.formatting import format_bytes

    sizes = prune_run(run_dir, keep, dry_run, partial(_warn, page="runs"))
    verb = "would delete" if dry_run else "deleted"
    for path, size in sizes.items():
        echo(f"{verb} {path}  {format_bytes(size)}")
    echo(f"{verb} {format_bytes(sum(sizes.values()))} in total" if sizes else "nothing to delete")
    if not (dry_run or is_url(run_dir)):
        remaining = sorted(((size_of(path), path.name) for path in Path(run_dir).iterdir()), reverse=True)
        echo("largest remaining: " + ", ".join(f"{name} {format_bytes(size)}" for size, name in remaining[:3]))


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
