"""Upload a run to a tracker, or the part of it that the tracker has missed."""

from __future__ import annotations

import argparse
import os
import sys
import traceback

import msgspec

from weft.errors import reject_urls
from weft.machine.child_processes import survive_sigterm
from weft.machine.descriptors import wait_ready
from weft.machine.linux import die_with_parent
from weft.report.history import History
from weft.report.html import events_of
from weft.report.trackers import UPLOADED
from weft.report.trackers.upload import TrackerUpload
from weft.report.trackers.upload_process import MODULE, one_line_error
from weft.storage.run_folder import RunFolder
from weft.utils.safe_text import sanitize


def upload_during_run(tracker: str, run_dir: str, launcher: int) -> int:
    """Upload a run's events while it trains, and return the exit status.

    This is the body of the subprocess that ``UploadProcess`` starts. It writes messages for the user to stdout, and
    reads the run's final status from stdin.
    """
    die_with_parent(launcher)
    survive_sigterm()
    notices = os.dup(1)
    os.dup2(2, 1)  # send the tracker library's output to the log

    def notify(kind: str, text: str) -> None:
        os.write(notices, msgspec.json.encode([kind, text]) + b"\n")

    def wait_for_end(seconds: float) -> str:
        if not wait_ready([sys.stdin], seconds):
            return ""
        return sys.stdin.readline().strip() or "failed"

    try:
        TrackerUpload(tracker, RunFolder.open(run_dir), notify).follow(wait_for_end)
    except Exception as error:
        print(sanitize(traceback.format_exc()), file=sys.stderr, flush=True)
        notify("error", one_line_error(error))
        return 1
    return 0


def upload_after_run(tracker: str, run_dir: str) -> int:
    try:
        reject_urls(run=run_dir)
        folder = RunFolder.open(run_dir)
        with folder.locked():
            status = History(events_of(folder)).status or "failed"
            TrackerUpload(tracker, folder, lambda _, text: print(sanitize(text))).follow(lambda _: status)
    except Exception as error:
        print(f"error: {sanitize(one_line_error(error))}.", file=sys.stderr)
        return 1
    return 0


def main() -> None:
    parser = argparse.ArgumentParser(prog=f"python -m {MODULE}", description=__doc__)
    parser.add_argument("tracker", choices=UPLOADED)
    parser.add_argument("run", help="the run folder")
    parser.add_argument("--launcher", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    code = (
        upload_during_run(args.tracker, args.run, args.launcher)
        if args.launcher
        else upload_after_run(args.tracker, args.run)
    )
    sys.stdout.flush()
    os._exit(code)  # the libraries' exit hooks would mark a run that is still open as finished


if __name__ == "__main__":
    main()
