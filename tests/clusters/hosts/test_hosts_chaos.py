"""`weft chaos --hosts`: a run on three hosts survives every kind of fault unattended."""

import json
import subprocess

import pytest
from tests.support.machines.ssh_runs import assert_idle, events_in, wait_until

pytestmark = pytest.mark.multiprocess

KINDS = ["kill", "freeze", "hang", "reset", "corrupt", "host"]
LIMIT_S = 1200


def assert_survives(hosts, kinds, count, options):
    """Run the twin at full speed, and the disturbed run at 0.2 s per micro-batch."""
    first = hosts[0]
    brake = first.base / "brake"
    folder = first.path("chaos/disturbed")
    command = (
        f"chaos task.py -t brake={brake} --hosts a,b,c --dtype float64 --deadline 10 --run-dir chaos --json "
        f"--faults {','.join(kinds)} --count {count} {options}"
    )
    process = first.weft(*command.split(), stderr=subprocess.PIPE)
    wait_until(lambda: folder.exists() or process.poll() is not None)
    brake.touch()
    output, table = process.communicate(timeout=LIMIT_S)

    # The hosts' disks vanish with the test, so print what explains a failure.
    events = events_in(folder)
    for event in events:
        if event.kind in ("fault", "failed", "restarted", "resized", "warning"):
            print(f"{event.time - events[0].time:.1f} s", event.kind, event.member, event.values)
    print(table)

    assert process.returncode == 0
    result = json.loads(output)
    assert result["landed"] == count
    assert {fault["kind"] for fault in result["faults"]} == set(kinds)
    assert result["difference"] < 1e-9
    assert_idle(*hosts)
    return [event.values["workers"] for event in events if event.kind == "resized"]


def test_a_run_continues_without_a_killed_host(hosts):
    sizes = assert_survives(hosts, ["host"], 1, "--steps 20")
    assert sizes[0] == 2


@pytest.mark.soak
@pytest.mark.timeout(LIMIT_S)
@pytest.mark.parametrize(
    "options",
    [
        pytest.param("--pattern allreduce --steps 1500 --seed 1", id="allreduce"),
        pytest.param("--pattern sharded --steps 1500 --seed 2", id="sharded"),
        pytest.param("--pattern pipeline -o microbatches=2 --steps 750 --seed 3", id="pipeline"),
    ],
)
def test_five_minutes_with_a_fault_every_30_seconds(hosts, options):
    sizes = assert_survives(hosts, KINDS, 10, options)
    assert 3 in sizes, "no lost host was taken back"
