"""The checks of `weft doctor`. Each has a timeout, and runs everything that may crash in other processes."""

from __future__ import annotations

import contextlib
import math
import os
import re
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from weft.clusters import PRELOAD
from weft.clusters.agents.session import AgentSession
from weft.clusters.base import LinkSpec
from weft.clusters.host_list import format_hosts, parse_env, parse_hosts
from weft.clusters.interrupts import Interrupts
from weft.clusters.local import Local
from weft.clusters.ssh import Hosts
from weft.clusters.temporary_workers import call, call_all
from weft.config import Config, TaskRef
from weft.driver import make_config, start
from weft.engine.tolerances import TOLERANCES
from weft.errors import ConfigError, Incompatible, Interrupted, MemberFailed, OutdatedLibrary, WeftError
from weft.machine.library_errors import FIX_NCCL
from weft.patterns.registry import PATTERNS
from weft.report.exporters import Observer
from weft.tools.doctor.findings import (
    Driver,
    Finding,
    judge_bfloat16,
    judge_driver,
    judge_fault,
    judge_overhead,
    judge_shared_memory,
)
from weft.utils.name_lists import counted
from weft.utils.safe_text import sanitize

STEPS = 3
EXAMPLES_PER_WORKER = 8
COMPUTES_ON = "computes on "  # what the task prints before its device
MAX_WORKERS = 1024  # the slots of a host that is examined alone
MAX_DETAIL = 500  # characters
#: The patterns that can be checked with one worker, and therefore on a single GPU.
WORK_ALONE = ("allreduce", "localsgd", "ps", "federated")
MASKED_ATTENTION = "masked attention"
CHANNELS_LAST = "channels_last"
#: A second model to check under some patterns.
CASES = {"tensor": MASKED_ATTENTION, "allreduce": CHANNELS_LAST}

# The checks that run only on GPUs.
FLOAT16 = "autocast=fp16"
REPLICAS = "sharded replicas"
FAILING_WORKER = "failing worker"
STUCK_COLLECTIVE = "stuck collective"
FAULT_STEP = 5  # by then, the workers no longer compare their collectives on the host
FAULT_BEGINS = "The fault begins."
SHORT_DEADLINE_S = 1.0
MEASURED = "measured "  # what the workload prints before its result
TIMED_STEPS = 20
BASELINES = {"allreduce": "DDP", "sharded": "FSDP2"}
MIN_FLOPS = 5e11  # a slower GPU gets a tiny workload, so that it finishes in time

#: The pattern's options and the precision of the cases that need their own.
VARIANTS: dict[str, tuple[dict[str, Any], str]] = {
    MASKED_ATTENTION: ({"autocast": "bf16"}, "bfloat16"),
    FLOAT16: ({"autocast": "fp16"}, "float16"),
    REPLICAS: ({"replicas": 2}, "float64"),
}

REPORT = "If the checks above passed, this is probably a bug in Weft, so please report it with this table."
FIX_TORCH = 'Check that `python -c "import torch"` works there, and reinstall torch if it does not.'
FIX_GPU = "Check nvidia-smi, and that this torch supports the GPU. To avoid it, leave it out of CUDA_VISIBLE_DEVICES."
FIX_NETWORK = "Allow TCP connections between the hosts on all ports, at the addresses through which ssh reaches them."


def diagnose(
    hosts: str, insecure: bool, timeout_s: float, on_begin: Callable[[str], None], env: list[str] | None = None
) -> list[Finding]:
    """Check this machine or ``hosts``, and then train with each pattern.

    Args:
        hosts: The value of ``--hosts``, such as "a:1,b:4", or "" for this machine.
        insecure: Whether to allow unencrypted traffic between hosts.
        timeout_s: The time limit of each check.
        on_begin: Called with the name of each check before it runs.
        env: The names of the environment variables to forward to the hosts.
    """
    if not 1 <= timeout_s <= 86_400:
        raise ConfigError(f"--deadline {timeout_s:g} is invalid. Use a number of seconds from 1 to 86400.")
    if insecure and not hosts:
        raise Incompatible("--insecure allows unencrypted traffic between hosts. Add --hosts, or remove the option.")
    slots = parse_hosts(hosts) if hosts else {"": 1}
    findings = list[Finding]()
    examiner = partial(
        Examiner,
        findings=findings,
        insecure=insecure,
        timeout_s=timeout_s,
        on_begin=on_begin,
        env=parse_env(env, hosts),
    )
    gpus: dict[str, int] = {}  # of each host that works
    with Interrupts():
        for host in slots:
            with contextlib.closing(examiner({host: MAX_WORKERS} if host else {})) as one:
                if (num_gpus := one.check_machine()) is not None:
                    gpus[host] = num_gpus
                    if len(slots) == 1:
                        one.check_patterns(partial(layout_on_one_host, gpus=num_gpus))
                        one.check_gpu_runs([f"cuda:{index}" for index in range(num_gpus)])
        usable = {host: slots[host] for host in gpus}
        if not any(usable.values()):
            findings.append(Finding("skipped", "no machine can run workers", check="patterns"))
        elif len(slots) > 1:
            with contextlib.closing(examiner(usable)) as together:
                device = together.check_network(all(gpus[host] >= workers for host, workers in usable.items()))
                together.check_patterns(lambda _: (sum(usable.values()), device))
                together.check_gpu_runs([] if device == "cpu" else together.devices)
    return findings


def layout_on_one_host(pattern: str, gpus: int) -> tuple[int, str]:
    """Return the number of workers and the device setting with which to check a pattern."""
    workers = 4 if pattern == "mesh" and not 1 < gpus < 4 else 2
    if gpus == 1 and pattern in WORK_ALONE:
        return 1, "auto"
    return workers, "auto" if gpus > 1 else "cpu"


def options_for(pattern: str, workers: int) -> dict[str, Any]:
    """Return the options with which a pattern takes the same full-batch steps as a single process."""
    options: dict[str, dict[str, Any]] = {
        "localsgd": {"every": 1},
        "gossip": {"graph": "complete"},
        "federated": {"clients": 2 * workers, "local_steps": 1, "rounds": STEPS},
        "mesh": {"data": workers} if workers % 2 else {"tensor": 2, "sharded": workers // 2},
    }
    return options.get(pattern, {})


class Examiner(Observer):
    """Runs checks on ``hosts``, or on this machine if there are none, and appends their results to ``findings``.

    The checks share a session, so that torch is imported only once. It is replaced after a check has raised an error.
    """

    def __init__(
        self,
        hosts: Mapping[str, int],
        findings: list[Finding],
        insecure: bool,
        timeout_s: float,
        on_begin: Callable[[str], None],
        env: list[str] | None = None,
    ) -> None:
        self.hosts = hosts
        self.findings = findings
        self.insecure = insecure
        self.timeout_s = timeout_s
        self.on_begin = on_begin
        self.host = next(iter(hosts)) if len(hosts) == 1 else ""
        self.config = Config(task=TaskRef(name="doctor"), pattern="allreduce", hosts=format_hosts(hosts), env=env)
        self._session: AgentSession | None = None
        self._printed: dict[int, str] = {}  # in the current check, by process

    @property
    def devices(self) -> list[str]:
        """The GPU of each worker in a run on all hosts."""
        return [f"cuda:{index}" for workers in self.hosts.values() for index in range(workers)]

    # -- running a check

    def check(self, name: str, examine: Callable[[], Finding], remedy: str, device: str = "") -> bool:
        """Record the finding of ``examine``, or a failure with ``remedy``. Return True unless it failed.

        Args:
            device: The device to report if no worker prints the one that it used.
        """
        self.on_begin(f"{name} on {self.host}" if self.host else name)
        self._printed = {}
        expired = threading.Event()
        try:
            with self._time_limit(expired):
                finding = examine()
        except Interrupted as error:  # its message is about a run, whose folder is gone
            raise Interrupted("Stopped before all checks had run.") from error
        except OutdatedLibrary as error:
            finding = Finding("skipped", error.message)
        except Exception as error:
            self.close()
            why = one_line(error.message if isinstance(error, WeftError) else f"{type(error).__name__}: {error}")
            if expired.is_set():
                why = f"No result within {self.timeout_s:g} s."
                remedy += " On a slow or busy machine, raise --deadline."
            printed = one_line(re.sub(f"{COMPUTES_ON}.*", "", "\n".join(self._printed.values())))
            finding = Finding("failed", f"{why} Last output: {printed}" if printed else why)
        computed = (re.findall(f"{COMPUTES_ON}(.*)", text) for member, text in self._printed.items() if member >= 0)
        self.findings.append(
            Finding(
                finding.status,
                shareable(finding.detail),
                finding.remedy or (remedy if finding.status == "failed" else ""),
                name,
                self.host,
                ", ".join(sorted({each for devices in computed for each in devices})) or device,
            )
        )
        return finding.status != "failed"

    @contextlib.contextmanager
    def _time_limit(self, expired: threading.Event) -> Iterator[None]:
        def abort() -> None:
            expired.set()
            if (session := self._session) is not None:
                session.abort()

        timer = threading.Timer(self.timeout_s, abort)
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()
            if expired.is_set():
                self.close()

    def on_output(self, member: int, text: str) -> None:
        self._printed[member] = self._printed.get(member, "") + text

    def session(self, workers: int = 1) -> AgentSession:
        if self._session is None:
            self._session = Hosts().open(PRELOAD) if self.hosts else Local().open(PRELOAD)
            self._session.join({}, self.config)
            self._session.keeps_copy = False
        self._session.place(workers)
        return self._session

    def close(self) -> None:
        session = self._session
        self._session = None
        if session is not None:
            session.close()

    def probe(self, name: str, **payload: Any) -> dict[str, Any]:
        """Run a function of ``weft.tools.doctor.probes`` in one process, and return its reply."""
        payload["config"] = msgspec.to_builtins(self.config)
        return call(self.session(), self, f"weft.tools.doctor.probes:{name}", payload, who="check's")

    def on_all(self, entry: str, transport: str, devices: Sequence[str], doing: str, **payload: Any) -> None:
        """Run a function of this package in one process per device. The processes share a link."""
        payload |= {"config": msgspec.to_builtins(self.config), "devices": devices}
        link = LinkSpec(transport, len(devices), self.timeout_s / 2, device=devices[0].partition(":")[0])
        call_all(self.session(len(devices)), self, f"weft.tools.doctor.{entry}", payload, [link], lambda _: None, doing)

    def collectives(self, transport: str, devices: Sequence[str]) -> Finding:
        self.on_all("probes:collectives", transport, devices, "in a collective")
        return Finding("ok", f"collectives among {len(devices)} workers are correct")

    # -- the checks

    def check_machine(self) -> int | None:
        """Check one machine. Return the number of GPUs to train on, or None if it cannot run processes at all."""
        known: dict[str, Any] = {"torch_gpus": 0}
        emulating: list[str] = []

        def connect() -> Finding:
            self.session()
            return Finding("ok", "reachable, with the same versions as this machine")

        def versions() -> Finding:
            known.update(self.probe("versions"))
            return Finding("ok", known["text"])

        def driver() -> Finding:
            known.update(reply := self.probe("driver"))
            return judge_driver(msgspec.convert(reply, Driver))

        def gpu(index: int) -> Finding:
            reply = self.probe("gpu", index=index)
            if not reply["has_bf16"]:
                emulating.append(f"cuda:{index}")
            if reply["difference"] <= TOLERANCES["gpu"]["float32"]:
                return Finding("ok", reply["text"])
            return Finding("failed", f"{reply['text']}; its result differs from the CPU's by {reply['difference']:.1e}")

        def shared_memory() -> Finding:
            if known["why_no_shm"]:
                return Finding("skipped", f"{known['why_no_shm']}; Weft uses TCP instead")
            self.collectives("shm", ["cpu"] * 2)
            return judge_shared_memory(known["shm_bytes"], len(gpus))

        def nccl() -> Finding:
            if len(gpus) < 2:
                return Finding("skipped", "needs 2 working GPUs")
            if not known["has_nccl"]:
                return Finding("failed", "torch was built without NCCL", "Install an official CUDA build of torch.")
            return self.collectives("nccl", gpus)

        if self.hosts and not self.check("ssh", connect, "This host is left out of the other checks until it works."):
            return None
        if not self.check("versions", versions, FIX_TORCH):
            return None
        self.check("driver", driver, "Check that nvidia-smi works, and reinstall the driver if it does not.")
        every = [f"cuda:{index}" for index in range(known["torch_gpus"])]
        gpus = [name for k, name in enumerate(every) if self.check(f"GPU {k}", partial(gpu, k), FIX_GPU, name)]
        if gpus:
            self.check("bfloat16", partial(judge_bfloat16, emulating), FIX_GPU, ", ".join(gpus))
        self.check("shared memory", shared_memory, "Free some memory, or train with --link tcp.", "cpu")
        has_nccl = self.check("NCCL", nccl, FIX_NCCL, ", ".join(gpus) if len(gpus) > 1 else "")
        # Workers take the first GPUs, so those after a broken one cannot be used.
        usable = sum(name == expected for name, expected in zip(gpus, every))
        return usable if has_nccl else min(usable, 1)

    def check_network(self, has_gpus: bool) -> str:
        """Check the links between the hosts, and return the device setting with which to train across them."""
        devices = self.devices
        if sum(map(bool, self.hosts.values())) < 2:
            return "auto" if has_gpus else "cpu"
        self.check("network", partial(self.collectives, "tcp", ["cpu"] * len(devices)), FIX_NETWORK, "cpu")

        def nccl() -> Finding:
            if not has_gpus:
                return Finding("skipped", "needs a working GPU for each worker")
            if not self.insecure:
                remedy = "NCCL does not encrypt its traffic. If you trust the network, add --insecure to check GPUs."
                return Finding("warning", "not checked between hosts, so the patterns run on CPUs", remedy)
            return self.collectives("nccl", devices)

        uses_gpus = has_gpus and self.insecure
        return "auto" if self.check("NCCL", nccl, FIX_NCCL, "cuda" * uses_gpus) and uses_gpus else "cpu"

    def check_patterns(self, layout: Callable[[str], tuple[int, str]]) -> None:
        for pattern in PATTERNS:
            self.check(pattern, partial(self.train, pattern, *layout(pattern)), REPORT)
            if case := CASES.get(pattern):
                self.check(case, partial(self.train, pattern, *layout(pattern), case), REPORT)

    def check_gpu_runs(self, gpus: Sequence[str]) -> None:
        """Check what works differently on GPUs. ``gpus`` has the device of each worker that can have one."""
        workers = len(gpus)
        # Each check has a name, the number of GPUs that it needs, and a function.
        checks: list[tuple[str, int, Callable[[], Finding]]] = [
            (FLOAT16, 1, partial(self.train, "allreduce", workers, "cuda", FLOAT16)),
            (REPLICAS, 4, partial(self.train, "sharded", workers - workers % 2, "cuda", REPLICAS)),
            (FAILING_WORKER, 2, partial(self.inject_fault, FAILING_WORKER, workers)),
            (STUCK_COLLECTIVE, 2, partial(self.inject_fault, STUCK_COLLECTIVE, workers)),
            ("setup memory", 2, partial(self.measure, "allreduce", gpus, is_memory=True)),
            ("allreduce step", 1, partial(self.measure, "allreduce", gpus)),
            ("sharded step", 2, partial(self.measure, "sharded", gpus)),
        ]
        for name, needed, examine in checks:
            if workers >= needed:
                self.check(name, examine, REPORT)
            elif workers:
                self.findings.append(Finding("skipped", f"needs {needed} working GPUs", check=name, host=self.host))

    def inject_fault(self, case: str, workers: int) -> Finding:
        """Make the last worker fail while the others wait in NCCL, and check how the run ends."""
        options = {"workers": workers, "case": case}
        # The short timeout saves time, but it may expire while NCCL is still connecting.
        for deadline_s in (SHORT_DEADLINE_S, self.timeout_s / 4):
            settings = {"steps": FAULT_STEP + 2, "deadline_s": deadline_s}
            with self.run("task:FailsOnLastWorker", options, "sharded", {}, may_fail=True, **settings) as (_, error):
                if error is None or FAULT_BEGINS in self._printed.get(workers - 1, ""):
                    return judge_fault(error, workers - 1, is_hang=case == STUCK_COLLECTIVE)
        assert error is not None
        raise error

    def measure(self, pattern: str, gpus: Sequence[str], is_memory: bool = False) -> Finding:
        """Compare a pattern's step time, or its peak memory before the first step, with that of plain PyTorch."""
        if self.probe("speed")["flops"] < MIN_FLOPS:
            width = 32
            depth = 2
        else:
            width = 1024
            depth = 24 if is_memory else 8  # the weights must outweigh the 500 MiB that DDP broadcasts at a time
        options = {"workers": len(gpus), "width": width, "depth": depth, "is_frozen": is_memory}
        steps = 1 if is_memory else TIMED_STEPS
        with self.run("workload:Workload", options, pattern, {"accumulate": 1}, steps=steps):
            with_weft = self._measured(len(gpus))

        baseline = BASELINES[pattern]
        self.on_all(
            "workload:baseline", "nccl", gpus, f"in {baseline}", baseline=baseline, options=options, steps=steps
        )
        workload = f"{counted(len(gpus), 'worker')}, {depth} blocks of width {width}"
        return judge_overhead(workload, with_weft, baseline, self._measured(len(gpus)), is_memory)

    def _measured(self, workers: int) -> float:
        """Return the largest of the values that the workers have printed last."""
        return max(float(re.findall(f"{MEASURED}(.*)", self._printed[rank])[-1]) for rank in range(workers))

    @contextlib.contextmanager
    def run(
        self,
        task: str,
        options: dict[str, Any],
        pattern: str,
        pattern_options: dict[str, Any],
        may_fail: bool = False,
        **settings: Any,
    ) -> Iterator[tuple[str, MemberFailed | None]]:
        """Train a task of this package. Yield its temporary run folder, and a worker's failure if it ``may_fail``.

        Args:
            task: The task as "module:Class", relative to ``weft.tools.doctor``.
            options: The task's options. The entry "workers" also sets the run's number of workers.
            **settings: Run settings for ``make_config``.
        """
        defaults = {
            "batch": EXAMPLES_PER_WORKER * options["workers"],
            "device": "cuda",
            "deadline_s": self.timeout_s / 2,  # so that a worker that hangs is named before the check expires
        }
        config = make_config(
            f"weft.tools.doctor.{task}",
            pattern,
            Hosts() if self.hosts else Local(),
            options,
            pattern_options,
            workers=options["workers"],
            hosts=self.host or self.config.hosts,
            partition="shuffle",
            restarts=0,
            save_every=0,
            insecure=self.insecure,
            **defaults | settings,
        )
        with tempfile.TemporaryDirectory(prefix="weft-doctor-") as scratch:
            folder = str(Path(scratch, "run"))
            session = self.session()
            session.is_task_checked = True
            interrupts = Interrupts()
            failure = None
            try:
                try:
                    start(config, session, self, folder, interrupts)
                except MemberFailed as error:
                    if not may_fail:
                        raise
                    failure = error
                if interrupts.count:  # the signal came too late to stop the run
                    raise Interrupted("Stopped.")
                yield folder, failure
            except BaseException:
                self.close()  # stop all writers before the folder is removed
                raise

    def train(self, pattern: str, workers: int, device: str, case: str = "") -> Finding:
        """Train for a few steps, and compare the final parameters with those of a plain float64 loop on the CPU.

        Args:
            case: The variant of the self-test. One that is in ``VARIANTS`` also sets the pattern's options and the
                precision.
        """
        options = {"workers": workers, "case": case}
        pattern_options, precision = VARIANTS.get(case, (options_for(pattern, workers), "float64"))
        settings: dict[str, Any] = {"steps": STEPS}
        if pattern == "federated":
            settings = {"batch": EXAMPLES_PER_WORKER // 2}  # that of one client
        if precision != "float64":
            settings["dtype"] = "float32"
        with self.run("task:SelfTest", options, pattern, pattern_options, device=device, **settings) as (folder, _):
            payload = {"options": options, "folder": folder, "config": {"device": "cpu"}}
            reply = call(self.session().local, self, "weft.tools.doctor.task:compare", payload, who="check's")
        difference = reply["difference"]
        label = counted(workers, "worker")
        if difference <= TOLERANCES["script"][precision]:
            return Finding("ok", f"{label}: same as one process ({difference:.0e})")
        how = f"differs from one process by {difference:.1e}" if math.isfinite(difference) else "is not finite"
        return Finding("failed", f"{label}: the result {how}")


def one_line(text: str) -> str:
    """Return ``text`` on one line. Of a Python traceback, only the final exception is kept."""
    return " ".join(re.split(r'\n  File ".*(?:\n    .*)*', text)[-1].split())[-MAX_DETAIL:]


def shareable(text: str) -> str:
    """Hide passwords and the user's home folder."""
    home = os.path.expanduser("~")
    return sanitize(text.replace(f"{home}/", "~/") if len(home) > 1 else text)
