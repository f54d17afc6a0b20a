"""A run with ``--pattern auto`` switches when its measured steps say so, and still gives the model of a plain loop."""

import json
import random
import signal
from unittest import mock

import pytest
import torch
from tests.support.machines.measured_steps import forced_switch, measured_steps
from tests.support.machines.pretended_machines import EXAMPLE_S, pretended_machines
from tests.support.patterns.split import Stacked
from tests.support.reference import distance, train_reference
from torch.utils.data import TensorDataset

import weft
from weft.clusters.agents.session import LocalSession
from weft.driver.planning.auto.balancing import BALANCED
from weft.driver.planning.auto.prospects import Conditions
from weft.driver.supervision.switcher import Switcher
from weft.errors import MemberFailed
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.testing import kill, raise_error

pytestmark = pytest.mark.multiprocess

SLOW = 100  # bytes per second, at which a pipeline wins
SETTINGS = {"dtype": "float64", "batch": 24, "seed": 3}
TWO_BY_TWO = {"workers": 4, "link": "tcp"}


def run(path, task=None, steps=12, workers=2, pattern="auto", **settings):
    return weft.run(task or Stacked(), pattern, steps=steps, workers=workers, run_dir=path, **SETTINGS, **settings)


def events(path, kind):
    return [event for event in read_events(path / "events.jsonl") if event.kind == kind]


def targets(result):
    return [switch["to"] for switch in result.layout["switches"]]


def assert_equals_plain_loop(path, task=None, steps=12):
    expected = train_reference(task or Stacked(), steps=steps, batch=24, run_seed=3)
    assert distance(final_parameters(path), expected) <= 1e-9


def assert_trains_each_step_once(path, steps):
    ticks = [event.values for event in events(path, "ticks") if event.member == 0]
    assert [step for each in ticks for step in range(each["first"], each["last"] + 1)] == list(range(1, steps + 1))


def named(name):
    return lambda option: option.name.startswith(name)


def case(name, machines=None, speeds=None, marks=(), **arguments):
    return pytest.param(name, machines or {}, speeds, arguments, id=name, marks=marks)


CANDIDATES = [
    case("pipeline", marks=pytest.mark.ci),
    case(BALANCED, speeds=[1, 0.3]),
    case("stages", {"bytes_per_s": SLOW}, speeds=[1, 0.3]),
    case("allreduce on one host", link="tcp"),
    case("allreduce", {"bytes_per_s": SLOW}),
    case("sharded, reshard=false"),
    case("mesh", {"per_host": 2}, **TWO_BY_TWO),
    case("sharded in each host, reshard=false", {"per_host": 2}, **TWO_BY_TWO),
    case("allreduce on 2 of 3 hosts", speeds=[1, 1, 0.1], workers=3, link="tcp"),
]


def is_target(name):
    return named(name) if name == "stages" else lambda option: option.name == name


@pytest.mark.parametrize(("name", "machines", "speeds", "arguments"), CANDIDATES)
def test_a_switch_loses_no_step_and_equals_a_plain_loop(tmp_path, name, machines, speeds, arguments):
    with pretended_machines(**machines), forced_switch(5, is_target(name), speeds):
        result = run(tmp_path, **arguments)
    (switch,) = result.layout["switches"]
    assert (switch["step"], switch["to"][: len(name)]) == (5, name)
    assert not result.layout["is_bit_reproducible"]
    assert not events(tmp_path, "restarted")
    assert "witness_loss" in result.verified["checked"]
    assert not result.verified["differed"]
    assert_trains_each_step_once(tmp_path, 12)
    assert_equals_plain_loop(tmp_path)


@pytest.mark.parametrize(("name", "machines", "speeds", "arguments"), CANDIDATES)
def test_a_kill_just_after_a_switch_keeps_the_new_plan(tmp_path, name, machines, speeds, arguments):
    with pretended_machines(**machines), forced_switch(5, is_target(name), speeds):
        result = run(tmp_path, faults=[kill(rank=0, step=7)], restarts=1, **arguments)
    assert [target[: len(name)] for target in targets(result)] == [name]
    assert [event.values["from_step"] for event in events(tmp_path, "restarted")] == [5]
    assert_equals_plain_loop(tmp_path)


def test_a_kill_while_the_workers_stop_for_a_switch_is_an_ordinary_failure(tmp_path):
    ask = Switcher._ask

    def ask_and_kill(self):
        ask(self)
        self.session.signal(signal.SIGKILL, member=1)

    with pretended_machines(), forced_switch(5, named("pipeline")), mock.patch.object(Switcher, "_ask", ask_and_kill):
        run(tmp_path)
    assert len(events(tmp_path, "restarted")) == 1
    assert_equals_plain_loop(tmp_path)


@pytest.mark.parametrize("kind", ["preflight", "worker"])
def test_a_kill_between_the_two_layouts_loses_nothing(tmp_path, kind):
    start = LocalSession.start
    killed = []

    def start_and_kill(session, members, *args):
        start(session, members, *args)
        if proposed and members[0].role == kind and not killed:
            killed.append(kind)
            session.kill(members[-1].member)

    with (
        pretended_machines(),
        forced_switch(5, named("pipeline")) as proposed,
        mock.patch.object(LocalSession, "start", start_and_kill),
    ):
        run(tmp_path)
    assert killed
    assert_trains_each_step_once(tmp_path, 12)
    assert_equals_plain_loop(tmp_path)


def test_a_resume_continues_with_the_new_layout(tmp_path):
    with pretended_machines(), forced_switch(5, named("pipeline")), pytest.raises(MemberFailed):
        run(tmp_path, steps=30, faults=[raise_error(rank=1, step=28)], save_every=25)
    with pretended_machines() as preflights:
        result = weft.resume(tmp_path, task=Stacked())
    assert [config.pattern for config in preflights] == ["pipeline"]
    assert targets(result) == ["pipeline"]
    assert json.loads((tmp_path / "result.json").read_text())["layout"] == result.layout
    assert "switched to pipeline" in result.report().read_text()
    assert_equals_plain_loop(tmp_path, steps=30)


# -- The decision


@pytest.mark.ci
def test_equal_hosts_keep_the_bits_of_the_named_pattern(tmp_path):
    with pretended_machines():
        run(tmp_path / "named", pattern="allreduce", steps=30)
        with measured_steps(lambda step: [1.0, 0.85 if step % 2 else 1.15]):
            result = run(tmp_path / "auto", steps=30)
    assert (targets(result), result.layout["is_bit_reproducible"]) == ([], True)
    assert distance(final_parameters(tmp_path / "auto"), final_parameters(tmp_path / "named")) == 0


@pytest.mark.ci
def test_a_host_that_slows_down_gets_smaller_batches(tmp_path):
    with pretended_machines(), measured_steps(lambda step: [1.0, 1.0 if step < 5 else 0.5]):
        result = run(tmp_path, steps=20)
    (switch,) = result.layout["switches"]
    assert switch["to"] == BALANCED
    assert "worker 1 computes at 50% of the fastest worker's speed instead of 100%" in switch["reason"]
    assert "--balance auto" in result.layout["flags"]
    assert_equals_plain_loop(tmp_path, steps=20)


@pytest.mark.parametrize(("settings", "expected"), [({"balance": "none"}, "pipeline"), ({"restarts": 0}, "allreduce")])
def test_the_users_settings_stay(tmp_path, settings, expected):
    with pretended_machines(), measured_steps(lambda step: [1.0, 0.5]):
        result = run(tmp_path, steps=20, **settings)
    assert "--balance" not in result.layout["flags"]
    assert (result.layout["name"] == "allreduce") == (expected == "allreduce")


def test_stages_follow_a_host_that_slows_down_and_recovers(tmp_path):
    with pretended_machines(bytes_per_s=SLOW), measured_steps(lambda step: [1.0, 0.4 if 3 < step < 30 else 1.0]):
        result = run(tmp_path, steps=60)
    first_stages = [int(target.split()[2]) for target in targets(result)]
    assert len(first_stages) == 2
    assert first_stages[0] > first_stages[1]
    assert_equals_plain_loop(tmp_path, steps=60)


def test_a_link_that_drops_leads_to_a_pipeline(tmp_path):
    dropped = []

    def conditions_at(step):
        dropped[:] = [True] * (step > 3)
        return Conditions([1, 1], SLOW if dropped else 100 * SLOW)

    with pretended_machines(bytes_per_s=lambda: SLOW if dropped else 100 * SLOW), measured_steps(conditions_at):
        result = run(tmp_path, steps=20)
    assert targets(result) == ["pipeline"]
    assert "the link carries about" in result.layout["switches"][0]["reason"]
    assert_equals_plain_loop(tmp_path, steps=20)


class FailsWhenSplit(Stacked):
    def loss(self, model, batch):
        if hasattr(model, "unshard") and self.progress.step >= 6:
            raise RuntimeError("a late error")
        return super().loss(model, batch)


@pytest.mark.ci
def test_a_switch_that_fails_is_undone_and_not_counted(tmp_path):
    with pretended_machines(), forced_switch(5, named("sharded")):
        result = run(tmp_path, FailsWhenSplit())
    assert targets(result) == ["sharded, reshard=false", "allreduce"]
    assert "a late error" in result.layout["switches"][1]["reason"]
    assert not events(tmp_path, "failed")
    assert_equals_plain_loop(tmp_path)


@pytest.mark.parametrize(("speed", "tried"), [(0.5, "pipeline"), (0.01, "allreduce on one host")])
def test_a_switch_that_turns_out_slower_is_undone_and_not_tried_again(tmp_path, speed, tried):
    def slowdown_of(layout, step):
        return 1000.0 if layout != "allreduce" else 1.0

    with pretended_machines(), measured_steps(lambda step: [1.0, speed], slowdown_of):
        result = run(tmp_path, steps=50, balance="none", link="tcp")
    assert targets(result)[:2] == [tried, "allreduce"]
    assert tried not in targets(result)[2:]
    assert "slower" in result.layout["switches"][1]["reason"]
    assert_equals_plain_loop(tmp_path, steps=50)


# -- State


class LateCounter(Stacked):
    """Changes an attribute only after the preflight."""

    def __init__(self):
        super().__init__()
        self.seen = []

    def loss(self, model, batch):
        if self.progress.step == 2:
            self.seen.append(float(batch[0].sum()))
        return super().loss(model, batch)


@pytest.mark.parametrize("machines", [{}, {"optimizer_s": 50 * EXAMPLE_S}], ids=["differs", "is not saved"])
def test_state_that_a_restart_would_lose_prevents_a_switch(tmp_path, machines):
    with pretended_machines(**machines), forced_switch(5) as proposed:
        result = run(tmp_path, LateCounter(), pattern_options={"accumulate": 2})
    assert proposed
    assert targets(result) == []
    (advice,) = events(tmp_path, "advice")
    assert "self.seen" in advice.values["text"]
    assert len(events(tmp_path, "started")) == 2
    assert_equals_plain_loop(tmp_path)


class Warming(Stacked):
    """Has a declared state and a hook's setting, on both of which the loss depends."""

    def __init__(self):
        super().__init__()
        self.scale = torch.ones((), dtype=torch.float64)
        self.offset = 0.0
        self.generator = random.Random(0)

    def after_update(self, model):
        self.scale = self.scale * self.generator.uniform(0.8, 1.0)
        self.offset += 0.5

    def state_dict(self):
        return {"factor": self.scale, "generator": self.generator.getstate()}

    def load_state_dict(self, state):
        self.scale = state["factor"]
        version, numbers, gauss = state["generator"]
        self.generator.setstate((version, tuple(numbers), gauss))

    def loss(self, model, batch):
        return super().loss(model, batch) * (self.scale + self.offset)


@pytest.mark.parametrize(
    ("name", "machines"), [("pipeline", {}), ("allreduce", {"bytes_per_s": SLOW})], ids=["whole", "split"]
)
def test_declared_state_survives_a_switch(tmp_path, name, machines):
    with pretended_machines(**machines), forced_switch(5, is_target(name)):
        assert targets(run(tmp_path / "auto", Warming())) == [name]
    run(tmp_path / "one", Warming(), workers=1, pattern="allreduce")
    assert distance(final_parameters(tmp_path / "auto"), final_parameters(tmp_path / "one")) <= 1e-9


class Summing(Stacked):
    """Declares a state that differs between the workers, and notes each value that it restores."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.total = 0.0

    def loss(self, model, batch):
        if model.training and self.progress.step >= 2:
            self.total += float(batch[0].sum())
        return super().loss(model, batch)

    def state_dict(self):
        return {"total": self.total}

    def load_state_dict(self, state):
        self.total = state["total"]
        (self.folder / f"restored {self.total}").touch()


@pytest.mark.parametrize(("name", "expected"), [(BALANCED, [BALANCED]), ("pipeline", [])])
def test_each_workers_own_state_allows_only_the_same_layout(tmp_path, name, expected):
    with pretended_machines(), forced_switch(5, is_target(name), speeds=[1, 0.3]):
        assert targets(run(tmp_path / "run", Summing(tmp_path))) == expected
    assert len(set(tmp_path.glob("restored *")) - {tmp_path / "restored 0.0"}) == 2
    if not expected:
        assert "its own self.total" in events(tmp_path / "run", "advice")[0].values["text"]


class Marking(Summing):
    """Also changes one entry of a large tensor, which it does not declare."""

    def __init__(self, folder):
        super().__init__(folder)
        self.marks = torch.zeros(1_000_000)

    def after_update(self, model):
        if self.progress.step == 3:
            self.marks[7] = 1.0


def test_a_small_change_to_a_large_tensor_prevents_a_switch(tmp_path):
    with pretended_machines(), forced_switch(5, is_target(BALANCED), speeds=[1, 0.3]):
        assert targets(run(tmp_path / "run", Marking(tmp_path))) == []
    assert "self.marks" in events(tmp_path / "run", "advice")[0].values["text"]


class WithHiddenStates(weft.Task):
    def data(self):
        tokens = torch.randint(50, (96, 8), generator=torch.Generator().manual_seed(0))
        return TensorDataset(tokens), TensorDataset(tokens[:8])

    def model(self):
        from transformers import LlamaConfig, LlamaForCausalLM

        sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
        return LlamaForCausalLM(LlamaConfig(vocab_size=50, use_cache=False, **sizes))

    def loss(self, model, batch):
        output = model(batch[0], output_hidden_states=True)
        return output.logits.square().mean() + output.hidden_states[1].square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)


def test_the_flags_of_a_transformers_model_do_not_prevent_a_switch(tmp_path):
    with pretended_machines(), forced_switch(5, is_target(BALANCED), speeds=[1, 0.3]):
        assert targets(run(tmp_path, WithHiddenStates())) == [BALANCED]
