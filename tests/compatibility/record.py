"""Records the stored formats of a release, in releases/NAME.

    python -m tests.compatibility.record [--name NAME] [--only PART ...]

It records the Weft that the interpreter imports. For another release, use that release's interpreter, or put the
absolute path of its ``src`` folder on PYTHONPATH. The interpreter needs the ``dev`` extra. The part ``job`` runs on
virtual hosts, so it needs root and sshd.

The checkpoints of --recover hold their working directory under a checksum, so record them with TMPDIR=/home/user.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
from tests.compatibility import cases, jobs
from tests.compatibility.stored import EMPTY, PROJECT, RELEASES, replace_text
from tests.support.machines.lockstep_worker import answers_of
from tests.support.machines.measured_steps import forced_switch
from tests.support.machines.pretended_machines import pretended_machines
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.ssh_runs import output_of
from tests.support.patterns.gossip_kills import wait_until
from tests.support.services import s3

import weft
from weft.tasks.digits import DigitsMLP
from weft.testing import out_of_memory

PROGRAMS = Path(__file__).parent / "programs"
EXPECTED = Path("expected")
TIMEOUT_S = 600

KEY_LABEL = b"A throwaway key for Weft's tests. It is public, and protects nothing.\n"
SITE_FILE = """\
server = "ADDRESS"
server_key = "roster/server.key.pub"
key = "north.key"
wait_s = 60
share_metrics = ["loss"]
"""


def record_runs() -> None:
    for pattern, options in cases.PATTERN_OPTIONS.items():
        start_run(pattern, pattern=pattern, pattern_options=options, **cases.DIGITS_RUN)
        finish_run(pattern)


def record_frozen() -> None:
    shutil.copy(PROGRAMS / "frozen_task.py", ".")
    start_run("frozen", task="frozen_task.py", workers=2, steps=150, dtype="float64")
    finish_run("frozen")


def record_tables() -> None:
    shutil.copy(PROGRAMS / "tables_task.py", ".")
    options = {"pattern": "ps", "pattern_options": {"servers": 2}}
    start_run("tables", task="tables_task.py", workers=2, steps=150, dtype="float64", **options)
    finish_run("tables")


def record_fitted() -> None:
    """Record a run that has switched to micro-batches after running out of memory."""
    start_run("fitted", after="restarted", faults=[out_of_memory(rank=1, step=2)], **cases.DIGITS_RUN)
    finish_run("fitted")


def record_auto() -> None:
    """Record a run for which --pattern auto has chosen a pipeline, because of made-up timings."""
    shutil.copy(PROGRAMS / "blocks_task.py", ".")
    with pretended_machines(per_host=2, bytes_per_s=2, optimizer_s=1e4):
        start_run("auto", task="blocks_task.py", pattern="auto", workers=2, steps=150, dtype="float64", link="tcp")
    finish_run("auto")


def record_switched() -> None:
    """Record a run that --pattern auto has switched to a pipeline. The part ``auto`` stores the task file."""
    shutil.copy(PROGRAMS / "blocks_task.py", ".")
    settings = {"task": "blocks_task.py", "pattern": "auto", "workers": 2, "steps": 150, "dtype": "float64"}
    with pretended_machines(per_host=2), forced_switch(5, lambda option: option.name == "pipeline"):
        start_run("switched", after="switched", link="tcp", **settings)
    shutil.rmtree(answers_of("switched"))
    finish_run("switched")
    Path("blocks_task.py").unlink()


def record_outermost() -> None:
    """Record a mesh whose pipeline is its outermost axis. The part ``auto`` stores the task file."""
    shutil.copy(PROGRAMS / "blocks_task.py", ".")
    options = {"pattern": "mesh", "pattern_options": {"data": 2, "pipeline": 2, "outermost": "pipeline"}}
    start_run("outermost", task="blocks_task.py", workers=4, steps=150, dtype="float64", **options)
    finish_run("outermost")
    Path("blocks_task.py").unlink()


def record_experts() -> None:
    """Record a run with grouped matrix products under autocast."""
    shutil.copy(PROGRAMS / "experts_task.py", ".")
    options = {"pattern": "sharded", "pattern_options": {"autocast": "bf16"}}
    start_run("experts", task="experts_task.py", workers=2, steps=150, **options)
    finish_run("experts")


def record_routed() -> None:
    """Record a run whose experts stay in place."""
    shutil.copy(PROGRAMS / "routed_task.py", ".")
    options = {"pattern": "sharded", "pattern_options": {"experts": 2}}
    start_run("routed", task="routed_task.py", workers=2, steps=150, dtype="float64", **options)
    finish_run("routed")


def record_coupled() -> None:
    """Record a run whose validation loss depends on the validation's batches."""
    shutil.copy(PROGRAMS / "coupled_task.py", ".")
    start_run("coupled", task="coupled_task.py", workers=2, steps=150, dtype="float64")
    write_expected("coupled", loss=finish_run("coupled").loss)


def record_state() -> None:
    """Record a task's declared state, in an ordinary run and in the folder of a peer that has left a gossip run."""
    shutil.copy(PROGRAMS / "stateful_task.py", ".")
    start_run("stateful", task="stateful_task.py", workers=2, steps=150, dtype="float64")
    finish_run("stateful")

    options = "--pattern gossip --workers 2 --max-workers 3 --steps 150 --dtype float64 --run-dir first"
    with running_weft("run", "stateful_task.py", *options.split()) as output:
        address = wait_for_text(output, r"weft join (\S+:\d+)")[1]
        with running_weft("join", address, "--run-dir", "peer"):
            wait_for_text(Path("peer", "events.jsonl"), '"ticks"')
    shutil.rmtree("first")
    finish_run("peer")


def record_job() -> None:
    """Record the XDG_STATE_HOME of a stopped job's second host, which holds a copy of the run.

    The part ``state`` stores the job's task file.
    """
    with tempfile.TemporaryDirectory() as base, ssh_hosts(Path(base), 2) as hosts:
        first, second = hosts
        for host in hosts:
            shutil.copy(PROGRAMS / jobs.TASK_FILE, host.path())
        processes = jobs.start_job(hosts, STEP_S="1")
        wait_for_text(first.path(jobs.RUN_DIR) / "events.jsonl", '"ticks"')
        processes[0].terminate()
        for process in processes:
            output_of(process, status=130)
        shutil.copytree(second.path(jobs.STATE_HOME), "job")

        # The job loses its run folder, and continues from the copy.
        shutil.rmtree(first.path(jobs.RUN_DIR))
        for process in jobs.start_job(hosts):
            output_of(process)
        shutil.copytree(first.path(jobs.RUN_DIR), Path(base, "finished"))
        weft.export(Path(base, "finished"), output=EXPECTED / "job.safetensors")
    replace_text(Path("job"), f'"host":"{second.address}"', '"host":"host"')
    replace_text(Path("job"), str(second.disk), PROJECT)


@contextlib.contextmanager
def running_weft(*arguments: str) -> Iterator[Path]:
    """Run a command with slow steps until the block ends. Yield the file of its output."""
    env = os.environ | {"STEP_S": "1", "COLUMNS": "200"}
    with tempfile.NamedTemporaryFile() as output:
        process = subprocess.Popen([sys.executable, "-m", "weft", *arguments], env=env, stdout=output, stderr=output)
        try:
            yield Path(output.name)
        finally:
            process.terminate()
            process.wait(TIMEOUT_S)


def wait_for_text(path: Path, pattern: str) -> re.Match[str]:
    wait_until(lambda: path.exists() and re.search(pattern, path.read_text()), f"{path} contains {pattern}", 0.2)
    return re.search(pattern, path.read_text())


def record_bucket() -> None:
    with s3.S3() as server, tempfile.TemporaryDirectory() as cache:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        server.new_bucket("bucket")
        with mock.patch.dict(os.environ, s3.environment(*server.server_address), XDG_CACHE_HOME=cache):
            start_run("s3://bucket/run", **cases.DIGITS_RUN)
            for key in server.objects():
                path = Path("bucket", key)
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(server.get(key))
            weft.resume("s3://bucket/run")
            weft.export("s3://bucket/run", output=EXPECTED / "bucket.safetensors")
        server.shutdown()
    replace_text(Path("bucket"), cache, "/home/user/.cache")


def start_run(run_dir: str, after: str = "", **arguments: Any) -> None:
    """Start a run, and stop it with Ctrl-C after its first steps. With ``after``, wait for such an event first."""

    class Interrupter(weft.Observer):
        is_due = not after
        has_interrupted = False

        def on_event(self, event: Any) -> None:
            self.is_due |= event.kind == after
            if event.kind == "ticks" and self.is_due and not self.has_interrupted:
                self.has_interrupted = True
                signal.raise_signal(signal.SIGINT)

    with contextlib.suppress(weft.Interrupted):
        weft.run(run_dir=run_dir, observer=Interrupter(), **arguments)
        raise RuntimeError(f"The run {run_dir} finished before it could be stopped. Record it again.")


def finish_run(run_dir: str) -> weft.Result:
    with preserved(run_dir):
        result = weft.resume(run_dir)
        weft.export(run_dir, output=EXPECTED / f"{run_dir}.safetensors")
    return result


@contextlib.contextmanager
def preserved(folder: str | Path) -> Iterator[None]:
    """Undo the changes to ``folder``, so that a case is stored as it was before its expected result was computed."""
    shutil.copytree(folder, "backup")
    yield
    shutil.rmtree(folder)
    Path("backup").rename(folder)


def record_script() -> None:
    shutil.copy(PROGRAMS / "stored_script.py", ".")
    run_weft(*cases.script_command(epochs=2))
    with preserved("script"):
        output = run_weft(*cases.script_command(epochs=4))
    write_expected("script", weights=cases.printed_weights(output))


def record_recovery() -> None:
    shutil.copy(PROGRAMS / "framework_script.py", ".")
    for framework in cases.FRAMEWORKS:
        case = f"recover-{framework}"
        run_weft(*cases.recover_command(framework), fail_after=7)
        # The tracebacks and Trainer's pickled arguments name folders of this machine. A resume reads neither.
        for path in [*Path(case).glob("logs/*"), *Path(case).rglob("training_args.bin")]:
            path.unlink()
        with preserved(case):
            run_weft(*cases.recover_command(framework))
        Path("weights.json").rename(EXPECTED / f"{case}.json")
    shutil.rmtree("output", ignore_errors=True)


def record_study() -> None:
    arguments = {"task_options": {"hidden": "8"}, "workers": 1, "steps": 20, "goal": "accuracy"}
    weft.tune("digits-mlp", {"lr": "0.01,0.1,0.3"}, study="study", **arguments)
    output = run_weft("tune", "--study", "study", "--show")
    write_expected("study", best=output.rpartition("weft run ")[2].splitlines()[0])


def record_comparison() -> None:
    """Record a comparison of a built-in task's instance. Its runs store the main program's path and Git commit."""
    with mock.patch("__main__.__file__", "compare.py"), mock.patch("sys.argv", ["compare.py"]):
        comparison = weft.compare(DigitsMLP(hidden=8), run_dir="comparison", rounds=1, **cases.COMPARISON)
    Path("comparison", "comparison.html").unlink(missing_ok=True)  # it is large, and never read
    write_expected("comparison", seconds={row.entry: row.trials[0].seconds for row in comparison})


def record_ledger() -> None:
    """Record a site that has spent an epsilon of 2.5 out of 3."""
    from tests.compatibility import federation

    folder = make_site("site", 'task = "task.py"\nprivacy_epsilon = 3\n')
    shutil.copy(PROGRAMS / "line_task.py", folder / "task.py")
    with federation.open_site(folder) as site:
        federation.train(federation.make_private_server("stored run", epsilon=2.5), site, rounds=3)
    make_keys(folder)


def record_replies() -> None:
    """Record sites that have answered the first round, with the requests and the updates of two rounds."""
    from tests.compatibility import federation

    for case in federation.REPLY_CASES:
        folder = make_site(case, 'task = "digits-mlp"\ntask_options = { hidden = 16 }\n')
        with federation.open_site(folder) as site:
            server = federation.make_reply_server(case)
            rounds = federation.train(server, site, rounds=1)
        with preserved(folder), federation.open_site(folder) as site:
            rounds += federation.train(server, site, rounds=1)
            samples = site.trainer.facts.data.samples
        expected = {"model": server.offer.model, "samples": samples, "rounds": rounds}
        (EXPECTED / f"{case}.msgpack").write_bytes(msgspec.msgpack.encode(expected))


def make_site(name: str, settings: str) -> Path:
    folder = Path(name)
    folder.mkdir()
    (folder / "north.toml").write_text(SITE_FILE + settings)
    return folder


def make_keys(folder: Path) -> None:
    """Create the keys of a server and a site. They are valid from 2020 for a century, whatever a test's clock shows."""
    from weft.comm import tls

    clock = mock.Mock(wraps=datetime, UTC=datetime.UTC)
    clock.datetime.now.return_value = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
    (folder / "roster").mkdir()
    for name in ("server", "north"):
        key = folder / f"{name}.key"
        with mock.patch.multiple(tls, datetime=clock, YEARS=100):
            tls.make_key(key, name)
        key.write_bytes(KEY_LABEL + key.read_bytes())
        shutil.move(f"{key}.pub", folder / "roster")


def run_weft(*arguments: str, fail_after: int | None = None) -> str:
    """Return the output of a command. ``fail_after`` makes framework_script.py fail after that many steps."""
    env = os.environ | {"HF_HUB_OFFLINE": "1", "COLUMNS": "200", "FAIL_AFTER": str(fail_after)}
    command = [sys.executable, "-m", "weft", *arguments]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=TIMEOUT_S)
    if bool(done.returncode) != bool(fail_after):
        raise RuntimeError(f"weft {' '.join(arguments)} exited with status {done.returncode}:\n{done.stderr}")
    return done.stdout


def write_expected(case: str, **values: Any) -> None:
    (EXPECTED / f"{case}.json").write_text(json.dumps(values, indent=1) + "\n")


def make_portable(project: Path) -> None:
    """Replace this machine's paths and name, and mark the empty folders."""
    for cache in list(project.rglob("__pycache__")):
        shutil.rmtree(cache)
    replace_text(project, str(project), PROJECT)
    replace_text(project, str(Path(weft.__file__).parent), "/home/user/weft")
    replace_text(project, sys.prefix, "/home/user/venv")
    for form in (' on {}"', '"host":"{}"'):
        replace_text(project, form.format(platform.node()), form.format("host"))
    for folder in project.glob("*/**/"):
        if folder.name != EXPECTED.name and not any(folder.iterdir()):
            (folder / EMPTY).touch()


PARTS: dict[str, Callable[[], None]] = {
    "runs": record_runs,
    "frozen": record_frozen,
    "tables": record_tables,
    "fitted": record_fitted,
    "auto": record_auto,
    "switched": record_switched,
    "outermost": record_outermost,
    "experts": record_experts,
    "routed": record_routed,
    "coupled": record_coupled,
    "state": record_state,
    "job": record_job,
    "bucket": record_bucket,
    "script": record_script,
    "recovery": record_recovery,
    "study": record_study,
    "comparison": record_comparison,
    "ledger": record_ledger,
    "replies": record_replies,
}


def record(part: str, release: Path) -> None:
    """Record a part in a temporary working directory, and add it to the release. Stored files are never replaced."""
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        project = Path.cwd()
        EXPECTED.mkdir()
        with weft.warm():
            PARTS[part]()
        make_portable(project)
        for path in project.iterdir():
            if path.name != EXPECTED.name and (release / path.name).exists():
                raise SystemExit(f"{release / path.name} is already recorded. Delete it first, or use --only.")
        shutil.copytree(project, release, dirs_exist_ok=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--name", default=weft.__version__, help="the folder's name (default: the version)")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS), help="record only these parts")
    args = parser.parse_args()
    for part in args.only:
        print(f"Recording {part} of {args.name}, from {Path(weft.__file__).parent}", flush=True)
        record(part, RELEASES / args.name)


if __name__ == "__main__":
    main()
