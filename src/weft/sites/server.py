"""The server process of ``weft serve``. It is an ordinary role, so checkpoints, resuming and reports work as usual."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import msgspec

from weft.comm.identity import Identity, read_roster
from weft.config import COMMON_PART
from weft.engine.checks.restored_state import verify_optimizer, verify_weights
from weft.engine.context import Context, Resume, SafePoint, StepReport
from weft.engine.model.huggingface_meta import huggingface_meta
from weft.engine.model.quantized_layers import load_scales
from weft.engine.optimizers.hyperparameters import adopt_hyperparameters
from weft.engine.optimizers.metric_schedule import MetricSchedule, step_on_scores
from weft.engine.optimizers.optimizer_state import load_optimizer_state_by_name, optimizer_state_by_name
from weft.engine.state.model_state import first_names
from weft.engine.state.schedule_replay import replay_schedule
from weft.errors import ConfigError, WeftError
from weft.job.validation import join_address
from weft.patterns.federated.deployed import DeployedFederated
from weft.patterns.federated.privacy_budget import RunBudget, mechanism_of, report_epsilon
from weft.privacy.accounting import Mechanism
from weft.privacy.secure_sum.server import RoundAbandoned
from weft.resilience.checkpoint import check_same_model
from weft.resilience.scoreboard import Scores
from weft.sites import encodings, shared_attributes
from weft.sites.federation import Federation
from weft.sites.messages import Receipt
from weft.task_support.progress import set_progress
from weft.utils.manual_pages import with_page
from weft.verification import Check

if TYPE_CHECKING:
    from weft.sites.hub import Hub

START_S = 60.0  # how long the first round waits for the remaining sites once a quorum is connected
MAX_FAILED_ROUNDS = 3  # in a row


def serve(ctx: Context) -> Iterator[SafePoint]:
    """Run the rounds, and yield a safe point after each."""
    from weft.comm.grpc_stream import listen  # gRPC must stay out of the fork server
    from weft.sites.hub import RECONNECT_S, Hub, Stopped

    pattern = cast(DeployedFederated, ctx.pattern)
    config = ctx.config
    identity = Identity.read(Path(pattern.sites.key))
    roster = read_roster(Path(pattern.sites.roster), identity.party)
    federation = Federation(
        ctx.task,
        pattern,
        list(roster),
        run=pattern.sites.run,
        batch=config.batch,
        seed=config.seed,
        dtype=config.dtype,
        warn=lambda text: ctx.emit("warning", text=with_page(text, "sites")),
        quorum=pattern.sites.quorum,
        roster=roster,
        schedule_metric=ctx.facts.task.schedule_metric,
    )
    hub = Hub(federation, pattern.sites.timeout_s, ctx.emit, ctx.stop_requested)
    run = ServedRun(ctx, pattern, federation, hub)
    with listen(*join_address(pattern.sites.listen), identity, roster.values(), hub.serve) as address:
        ctx.emit("site", text=f"listening on {address} for {', '.join(roster)}", address=address)
        try:
            run.wait_for_sites(everyone=True)
            run.check_monitored_metrics()
            if run.has_ended or ctx.scoreboard.is_due(federation.round):  # resumed before this round's evaluation
                yield run.safe_point(StepReport())
            while not run.has_ended:
                yield run.safe_point(run.next_round())
            hub.finish(pattern.sites.wait_s)
        except Stopped:
            yield run.safe_point(StepReport())
        except WeftError as error:
            hub.finish(RECONNECT_S, error.message)
            raise
        except GeneratorExit:
            if not ctx.stop_requested() and ctx.scoreboard.stop_reason(ctx.scoreboard.scores):
                hub.finish(pattern.sites.wait_s)
            raise


class ServedRun:
    """Decides when a round can start, what happens if it fails, and when the run ends."""

    def __init__(self, ctx: Context, pattern: DeployedFederated, federation: Federation, hub: Hub) -> None:
        self.ctx = ctx
        self.pattern = pattern
        self.federation = federation
        self.hub = hub
        self.budget = RunBudget(ctx, pattern) if pattern.privacy.level == "client" else None
        self.failed = 0
        self.why_ended = ""
        criteria = [each.metric for each in (ctx.scoreboard.keep, ctx.scoreboard.stop) if each]
        self.monitored = {*criteria, ctx.facts.task.schedule_metric} - {""}
        self.scored_sites = set[str]()  # those behind the evaluations that are compared with each other
        if ctx.resume is not None:
            self._load(ctx.resume)
        self._check_budget()

    @property
    def has_ended(self) -> bool:
        return self.federation.round == self.ctx.total_steps or bool(self.why_ended)

    def wait_for_sites(self, everyone: bool = False) -> None:
        """Wait for a quorum, and with ``everyone`` a little longer for the others. Raise WeftError on timeout."""
        hub = self.hub
        quorum = self.federation.quorum
        options = self.pattern.sites

        def absent() -> list[str]:
            return [name for name in hub.roster if name not in hub.sessions]

        def absent_without_quorum() -> list[str]:
            names = absent()
            return names if len(hub.present) < quorum else []

        hub.drop_revoked()
        if len(hub.roster) < quorum:
            raise WeftError(f"The roster has {len(hub.roster)} valid keys left, but a round needs {quorum} sites.")
        if not self.has_ended and (missing := hub.wait_for(absent_without_quorum, options.wait_s)):
            raise WeftError(
                f"A round needs {quorum} sites, but {', '.join(missing)} did not connect within {options.wait_s:g} s. "
                "Run `weft site FILE --check` there."
            )
        if everyone:
            hub.wait_for(absent, min(START_S, options.timeout_s))

    def check_monitored_metrics(self) -> None:
        """Raise ConfigError if the run depends on a validation metric that none of the sites shares."""
        shared = {metric for site in self.federation.sites.values() for metric in site.metrics}
        for metric in sorted(self.monitored):
            if metric not in shared and self.federation.sites:
                raise ConfigError(
                    f"--keep-best, --stop-early or the task's scheduler monitors the validation {metric}, but no site "
                    "shares it. Add it to share_metrics in the site files, or monitor another metric."
                )

    def next_round(self) -> StepReport:
        """Complete one round, or end the run because the privacy budget is used up."""
        federation = self.federation
        hub = self.hub
        report = StepReport()
        begun = time.perf_counter()
        sent = hub.bytes_sent
        number = federation.round
        report.record_rates(federation.optimizer)
        while federation.round == number and not self.has_ended:
            self.wait_for_sites()
            try:
                loss = federation.train(hub.ask, hub.present, self._release if self.budget is not None else None)
            except RoundAbandoned as error:
                self._after_failure(error.message)
            else:
                self.failed = 0
                report.losses, report.weights = ([], []) if loss is None else ([loss], [1.0])
                report.logged = federation.logged
            self._check_budget()
        report.wait_s = time.perf_counter() - begun
        report.bytes_sent = hub.bytes_sent - sent
        report.examples = sum(
            self.pattern.examples_of(examples, self.ctx.config.batch)
            for name in federation.used
            if (examples := federation.sites[name].examples)
        )
        return report

    def _after_failure(self, why: str) -> None:
        self.failed += 1
        text = f"Round {self.federation.round + 1} was abandoned: {why}."
        if self.failed == MAX_FAILED_ROUNDS and not self._is_out_of_budget():
            raise WeftError(f"{text} That is {self.failed} failures in a row. The warnings above name the sites.")
        self.ctx.emit("warning", text=with_page(text, "sites"))
        # Sites unmask a round for only one set of survivors, so repeating it may never succeed.
        is_last = self.federation.round + 1 == self.ctx.total_steps
        if self.pattern.secure and self.failed > 1 and not (is_last or self._is_out_of_budget()):
            self.federation.advance()

    def _release(self) -> Mechanism:
        assert self.budget is not None
        self.budget.charge({})
        return mechanism_of(self.budget.plan_of(0))

    def _is_out_of_budget(self) -> bool:
        return len(self.hub.roster.keys() - self.federation.out_of_budget) < self.federation.quorum and bool(
            self.federation.out_of_budget
        )

    def _check_budget(self, precise: bool = False) -> None:
        """Report the epsilon spent, and end the run if no further round is possible."""
        if self.budget is not None:
            self.budget.report(precise)
            if not self.has_ended:
                self.why_ended = self.budget.why_exhausted({})
        elif self.pattern.privacy:
            report_epsilon(self.ctx, self.pattern, self.federation.round, self.federation.epsilon)
            if self._is_out_of_budget():
                self.why_ended = f"{', '.join(sorted(self.federation.out_of_budget))} can spend no more privacy budget"

    def safe_point(self, report: StepReport) -> SafePoint:
        federation = self.federation
        self._report_agreement()

        def scored(scores: Scores) -> None:
            if not self.ctx.scoreboard.is_partial:
                step_on_scores(federation.schedule, scores)

        at_safe_point = (self._parts, False, lambda: huggingface_meta(federation.model), self._evaluate, scored)
        stop = self.ctx.stop_requested()
        return SafePoint(federation.round, stop, self.has_ended, report, *at_safe_point, why_ended=self.why_ended)

    def _report_agreement(self) -> None:
        """Record what the admitted sites were compared in."""
        verifier = self.ctx.verifier
        for site in self.federation.sites.values():
            if shared_attributes.names_in(self.federation.offer.encodings):
                verifier.passed(Check.SHARED_ATTRIBUTES)
            if site.is_verified:
                verifier.passed(Check.SITE_ENCODINGS)
            else:
                verifier.skipped(Check.SITE_ENCODINGS, encodings.UNVERIFIED)

    def _evaluate(self) -> dict[str, float]:
        self.hub.drop_revoked()
        ask = partial(self.hub.ask, can_stop=False)
        metrics = self.federation.evaluate(ask, sorted(self.hub.sessions))
        self._check_coverage()
        if self.pattern.privacy.level != "client":  # there, it is secret whose updates were sampled
            self.ctx.emit("participation", updates=dict(self.federation.updates))
        self._check_budget(precise=True)
        return metrics

    def _check_coverage(self) -> None:
        """Warn about missing sites, and let the scoreboard compare only evaluations of the same sites."""
        federation = self.federation
        board = self.ctx.scoreboard
        expected = self.scored_sites | {name for name, site in federation.sites.items() if site.metrics}
        missing = (expected & self.hub.roster.keys()).difference(*federation.evaluated.values())
        sites = {name for metric in self.monitored for name in federation.evaluated.get(metric, ())}
        board.is_partial = not sites or bool(missing & self.scored_sites)
        if missing:
            text = f"The evaluation after round {federation.round} lacks {', '.join(sorted(missing))}."
            if self.monitored and board.is_partial:
                text += (
                    " --keep-best, --stop-early and the scheduler ignore it. If a site will not return, remove its key "
                    "from the roster."
                )
            federation.warn(text)
        if board.is_partial or not board.counts(federation.round) or federation.round <= board.scores.step:
            return
        if self.scored_sites and sites != self.scored_sites:
            federation.warn("The validation data now covers other sites, so the search for the best round starts over.")
            board.scores = Scores(board.scores.step)
            if isinstance(federation.schedule, MetricSchedule):
                federation.schedule.schedule.best = federation.schedule.schedule.mode_worse
        self.scored_sites = sites

    def _parts(self) -> dict[str, Any]:
        federation = self.federation
        progress = {
            "updates": dict(federation.updates),
            "epsilon": federation.epsilon,
            "receipts": msgspec.to_builtins(federation.receipts),
            "scored_sites": sorted(self.scored_sites),
        }
        state = {
            "model": dict(federation.model.state_dict()),
            "optimizer": optimizer_state_by_name(federation.optimizer, federation.params),
            "schedule": federation.schedule.state_dict() if federation.schedule is not None else None,
            "exchange": federation.server.state() | progress | (self.budget.state() if self.budget is not None else {}),
        }
        return {COMMON_PART: state}

    def _load(self, resume: Resume) -> None:
        federation = self.federation
        state = resume.parts[COMMON_PART]
        check_same_model(state["model"], federation.model)
        federation.model.load_state_dict(load_scales(federation.model, state["model"]))
        set_progress(federation.task, step=resume.step, epoch=resume.step)
        adopt_hyperparameters(self.ctx, resume, federation.optimizer, federation.schedule)
        replay_schedule(self.ctx, resume, federation.optimizer, federation.schedule)
        load_optimizer_state_by_name(federation.optimizer, federation.params, state["optimizer"])
        verifier = self.ctx.verifier
        verify_weights(verifier, federation.model.state_dict(), state["model"], first_names(federation.model))
        verify_optimizer(verifier, optimizer_state_by_name(federation.optimizer, federation.params), state["optimizer"])
        if federation.schedule is not None and state["schedule"] is not None:
            federation.schedule.load_state_dict(state["schedule"])
        federation.server.load(saved := state["exchange"])
        federation.updates.update(saved.get("updates", {}))
        federation.receipts |= msgspec.convert(saved.get("receipts", {}), dict[str, Receipt])
        self.scored_sites = {*saved.get("scored_sites", ())}
        federation.round = resume.step
        federation.epsilon = saved.get("epsilon", 0.0)
        for check in (Check.WITNESS_LOSS, Check.NEXT_EXAMPLES):
            self.ctx.verifier.skipped(check, "Sites send no witness and no fingerprint of their data.")
