"""Runs the trials of a comparison. They share one session, so torch is imported only once."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from weft.clusters import PRELOAD, pick_cluster
from weft.clusters.base import Cluster
from weft.clusters.host_list import format_hosts
from weft.clusters.interrupts import Interrupts
from weft.clusters.local import Local
from weft.config import Config
from weft.driver import RunResult, make_config, start
from weft.driver.planning.prepare import Prepared, prepare
from weft.machine.resource_limits import usable_cores
from weft.report.exporters import Observer, SilentObserver

if TYPE_CHECKING:
    from weft.task import Task


class ThisMachine:
    """A context manager that plans and runs trials on this machine, without limiting the network.

    Subclasses add a rate limit. ``network`` is the description of the network that the results show.
    """

    network: str = "this machine"
    hosts: str = ""
    env: list[str] | None = None

    def __init__(self, task: Task | str, task_options: Mapping[str, Any], workers: int) -> None:
        self.task = task
        self.task_options = task_options
        self.workers = workers
        self.cluster: Cluster = Local()
        self.on_one_host = workers

    def __enter__(self) -> Self:
        self.session = self.cluster.open(PRELOAD)
        self.session.runs_trials = True
        return self

    def __exit__(self, *exc: object) -> None:
        self.session.close()

    def threads_alone(self, threads: int) -> int:
        """Return the threads of the single process: all that the workers use together on one host."""
        return max(threads, min(threads * self.on_one_host, int(usable_cores())))

    def plan(self, pattern: str, options: Mapping[str, Any], settings: Mapping[str, Any]) -> Prepared:
        prepared = prepare(self._config(pattern, options, settings), self.session, SilentObserver(), None)
        self.session.is_task_checked |= prepared.pattern.workload.splits_batches(prepared.config.workers)
        return prepared

    def run(
        self,
        pattern: str,
        options: Mapping[str, Any],
        settings: Mapping[str, Any],
        run_dir: Path,
        observer: Observer,
        interrupts: Interrupts,
    ) -> RunResult:
        return start(self._config(pattern, options, settings), self.session, observer, run_dir, interrupts)

    def _config(self, pattern: str, options: Mapping[str, Any], settings: Mapping[str, Any]) -> Config:
        given = {"partition": "shuffle", "batch": None, "workers": self.workers, **settings}
        given["restarts"] = 0  # a restart or a resize would distort the measurement
        return make_config(self.task, pattern, self.cluster, self.task_options, options, **given)


class OnHosts(ThisMachine):
    """An environment that runs the trials on real hosts. They share one agent per host."""

    def __init__(
        self,
        task: Task | str,
        task_options: Mapping[str, Any],
        slots: Mapping[str, int],
        insecure: bool,
        env: list[str] | None,
    ) -> None:
        super().__init__(task, task_options, sum(slots.values()))
        self.hosts = format_hosts(slots)
        self.insecure = insecure
        self.env = env
        self.cluster = pick_cluster("auto", slots)
        self.network = f"the hosts {self.hosts}"
        self.first, self.on_one_host = next((name, count) for name, count in slots.items() if count)

    def __enter__(self) -> Self:
        config = self._config("allreduce", {}, {})
        super().__enter__()
        try:
            self.session.join({}, config)
        except BaseException:
            self.session.close()
            raise
        return self

    def _config(self, pattern: str, options: Mapping[str, Any], settings: Mapping[str, Any]) -> Config:
        hosts = self.first if settings.get("workers") == 1 else self.hosts
        return super()._config(
            pattern, options, {**settings, "hosts": hosts, "env": self.env, "insecure": self.insecure}
        )
