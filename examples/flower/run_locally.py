"""A Flower deployment on this machine: a SuperLink, one SuperNode per site, and one run of an app.

    python examples/flower/run_locally.py [--app FOLDER] [--run-config TEXT] [SITE ...]

All ports are on loopback, without TLS. Flower's telemetry, update check and dependency installation are turned off.
"""

import argparse
import contextlib
import ctypes
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE, HOST = Path(__file__).absolute().parent, "127.0.0.1"
OFFLINE = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
}
PR_SET_PDEATHSIG = 1
START_S, RUN_S = 120, 900


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [str(stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1]) for _ in range(count)]


@contextlib.contextmanager
def started(home, *command):
    """Run one of Flower's programs with its own home folder, and kill it and its children at the end."""
    env = os.environ | OFFLINE | {"FLWR_HOME": str(home), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    prctl = ctypes.CDLL(None).prctl
    process = subprocess.Popen(
        command, env=env, start_new_session=True, preexec_fn=lambda: prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(START_S)


def wait_for(port, process):
    deadline = time.monotonic() + START_S
    while process.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(OSError), socket.create_connection((HOST, port), timeout=1):
            return
        time.sleep(0.2)
    sys.exit("The SuperLink did not start.")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sites", nargs="*", default=[HERE / "north.toml", HERE / "south.toml"], help="each site's file")
    parser.add_argument("--app", default=str(HERE), help="the folder of the Flower app")
    parser.add_argument("--run-config", help="passed to `flwr run`")
    args = parser.parse_args()
    port, *node_ports = free_ports(1 + len(args.sites))
    with tempfile.TemporaryDirectory(prefix="flower-") as folder, contextlib.ExitStack() as stack:
        home, local = Path(folder), ("--insecure", "--host", HOST, "--port")
        wait_for(port, stack.enter_context(started(home / "link", "flower-superlink", *local, port)))
        for site, own in zip(args.sites, node_ports):
            options = ("--superlink", f"{HOST}:{port}", "--node-config", f'site="{Path(site).absolute()}"')
            stack.enter_context(started(home / own, "flower-supernode", *local, own, *options))
        (home / "config.toml").write_text(f'[superlink.here]\naddress = "{HOST}:{port}"\ninsecure = true\n')
        config = ("--run-config", args.run_config) if args.run_config else ()
        return stack.enter_context(started(home, "flwr", "run", args.app, "here", "--stream", *config)).wait(RUN_S)


if __name__ == "__main__":
    sys.exit(main())
