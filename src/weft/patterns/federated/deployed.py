"""The ``federated`` pattern between real sites, as ``weft serve`` runs it. ``weft.sites`` has the implementation."""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar

from weft.config import Config
from weft.engine.aspects import CostModel, OptionResolver
from weft.engine.facts import Facts
from weft.engine.pattern import Role
from weft.engine.report_sections import ReportTable, Section
from weft.errors import ConfigError, Incompatible, reject_urls
from weft.patterns.federated import privacy_plan
from weft.patterns.federated.facts import FederatedFacts, num_sites
from weft.patterns.federated.pattern import ClientWorkload, Federated, FederatedRecovery
from weft.patterns.federated.report import about_privacy
from weft.patterns.federated.rounds import client_traffic
from weft.patterns.federated.settings import PRIVATE_EPOCHS, FederatedOptions
from weft.plan import LinkPlan

if TYPE_CHECKING:
    from weft.events import Event
    from weft.task import Task

#: The options that only the simulator supports, with the reason.
SIMULATOR_ONLY = {
    "clients": "the roster determines the sites",
    "stack": "each site trains on its own machine",
    "stragglers": "it simulates slow clients",
    "devices": "it simulates the clients' devices",
    "buffer": "rounds between sites are synchronous",
    "control": "a site that misses a round or restarts would lose track of its control variate",
    "dynamic": "a site that misses a round or restarts would lose track of its correction",
    "normalise": "the server does not know how many steps each site takes",
    "personal": "sites do not store personalized models",
}


@dataclass(frozen=True)
class Sites:
    """How the server reaches its sites. ``weft serve`` has a command-line option for each field but ``run``."""

    roster: str = ""
    key: str = ""
    listen: str = "127.0.0.1:7700"
    quorum: int = 0
    timeout_s: float = 600.0
    wait_s: float = 3600.0
    run: str = ""  # a random ID, by which sites recognize the run after the server restarts

    def __post_init__(self) -> None:
        reject_urls(roster=self.roster, key=self.key)
        if self.quorum < 0:
            raise ConfigError(f"quorum={self.quorum} is invalid. Use a number of sites, or 0 for a majority.")
        for name, seconds in (("deadline", self.timeout_s), ("wait", self.wait_s)):
            if not 0 < seconds < math.inf:
                raise ConfigError(f"{name}={seconds:g} is invalid. Use a positive number of seconds.")


def check_deployable(options: FederatedOptions) -> None:
    for name, why in SIMULATOR_ONLY.items():
        if (value := getattr(options, name)) != getattr(FederatedOptions, name):
            raise Incompatible(f"{name}={value} is not supported between real sites, because {why}. Remove the option.")


def quorum_of(options: FederatedOptions, sites: int, wanted: int = 0) -> int:
    """Return the number of updates that a round needs, given the number of ``sites`` and the ``wanted`` quorum.

    Raise ConfigError if no round could succeed with these options.
    """
    if options.sample > sites:
        raise ConfigError(f"sample={options.sample} exceeds the {sites} sites. Use at most {sites}.")
    invited = options.invited(sites)
    if options.privacy.level == "client":
        options.privacy.budget.check_records(sites, "sites")
    if options.secure:
        options.secure.check_clients(invited)
        if wanted:
            raise Incompatible("With secure=true, the threshold is the quorum. Use -o secure.threshold instead.")
        return options.secure.threshold_for(invited)
    quorum = wanted or max(invited // 2 + 1, options.combine.least)
    if quorum < options.combine.least:
        raise ConfigError(f"combine={options.combine} needs {options.combine.least} updates, but quorum={quorum}.")
    if quorum > invited:
        raise ConfigError(
            f"A round needs {quorum} updates, but it has only {invited} sites. Add sites, lower the quorum, or choose "
            "an aggregation rule that needs fewer."
        )
    return quorum


@dataclass(frozen=True)
class DeployedFederated(Federated):
    """Federated learning with one server process, whose clients are sites that connect to it."""

    preflight: ClassVar[str] = "weft.sites.server_model"

    sites: Sites = field(default=Sites())

    def __post_init__(self) -> None:
        check_deployable(self)
        super().__post_init__()

    def roles(self, workers: int) -> tuple[Role, ...]:
        return (Role("server", 1, "weft.sites.server:serve", "aggregates the updates of the sites, and has no data"),)

    def check(self, facts: Facts, config: Config) -> None:
        for name in ("workers", "partition", "attack"):
            if (value := getattr(config, name)) != getattr(Config(task=config.task, pattern=""), name):
                raise Incompatible(f"{name}={value} applies only to a simulation, not to real sites. Remove it.")
        self._check_step_options(config)
        quorum_of(self, num_sites(facts), self.sites.quorum)

    def notes(self, facts: Facts, config: Config) -> list[str]:
        options = (
            "The -t options set the server's model and the optimizer's settings. Each site has its own for the rest."
        )
        notes = privacy_plan.notes(self, FederatedFacts.of(facts).noise, num_sites(facts))
        return [*notes, options] if config.task.options else notes

    def report_sections(self, events: Iterable[Event]) -> Sequence[Section]:
        events = [event for event in events if event.kind in ("privacy", "participation")]
        counts = [event.values["updates"] for event in events if event.kind == "participation"]
        table = ReportTable(("site", "updates used"), list(counts[-1].items()) if counts else [])
        text = "Validation metrics are computed from the sums and counts that sites share."
        return [*about_privacy(events), Section("Sites", text, tables=[table])]

    @property
    def costs(self) -> DeployedCosts:  # type: ignore[override]
        return DeployedCosts(self)

    @property
    def workload(self) -> DeployedWorkload:  # type: ignore[override]
        return DeployedWorkload(self)

    @property
    def recovery(self) -> DeployedRecovery:
        return DeployedRecovery(self)

    @property
    def resolver(self) -> DeployedResolver:  # type: ignore[override]
        return DeployedResolver(self)


class DeployedCosts(CostModel[DeployedFederated]):
    def traffic(
        self, facts: Facts, config: Config, bytes_for: Callable[[int, int], int], transport: str
    ) -> list[LinkPlan]:
        sites = self.pattern.invited(num_sites(facts))
        nbytes = sites * client_traffic(self.pattern, facts, sites)[0]
        return [LinkPlan(members=f"server -> {sites} sites", transport="gRPC", bytes_per_step=nbytes, what="the model")]

    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        trained = sum(facts.model.gradient_bytes.values())
        sites = num_sites(facts)
        return {"parameters": facts.model.param_bytes + 2 * trained, "messages": 2 * sites * trained}


class DeployedWorkload(ClientWorkload):
    has_private_data = True
    has_remote_data = True


class DeployedRecovery(FederatedRecovery):
    takes_snapshots = False

    def longest_save_interval(self, total_steps: int) -> int:
        """Return 1, because a site stores only its latest reply."""
        return 1


class DeployedResolver(OptionResolver[DeployedFederated]):
    def task_defaults(self, task: Task, partition: str) -> tuple[dict[str, Any], str]:
        pattern = self.pattern
        sites = asdict(pattern.sites) | {"run": pattern.sites.run or secrets.token_hex(8)}
        if pattern.rounds:
            return {"sites": sites}, ""
        epochs = min(task.defaults.epochs or PRIVATE_EPOCHS, PRIVATE_EPOCHS if pattern.privacy else math.inf)
        rounds = max(1, round(epochs / pattern.local_epochs))
        return {"sites": sites, "rounds": rounds}, f"The run has {rounds} rounds. Use -o rounds=N to change that."

    def choices(self, facts: Facts, config: Config, transport: str) -> dict[str, str]:
        pattern = self.pattern
        names = FederatedFacts.of(facts).sites
        quorum = quorum_of(pattern, len(names), pattern.sites.quorum)
        rule = f"{quorum} (a round ends when all connected sites have replied, or after {pattern.sites.timeout_s:g} s)"
        return {"algorithm": pattern.algorithm, "sites": " ".join(names), "quorum": rule}

    def warnings(self, facts: Facts, config: Config) -> list[str]:
        pattern = self.pattern
        return privacy_plan.warnings(pattern, facts, config, num_sites(facts)) if pattern.privacy else []
