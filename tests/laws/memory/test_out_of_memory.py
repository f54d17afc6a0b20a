"""A run that is out of memory changes its settings, and ends like a plain loop that has no limit."""

import json
import os
import resource
import signal
from pathlib import Path

import psutil
import pytest
import torch
import torch.nn.functional as F
from tests.support.command_line import target
from tests.support.machines.cgroups import die_of_oom, use_mock_cgroup
from tests.support.recipes import (
    BATCH,
    EXAMPLES,
    STEPS,
    Messages,
    Recipe,
    assert_equals_plain_loop,
    layout,
    resume,
    train_plainly,
)
from tests.support.reference import distance, train_reference
from torch import nn

import weft
from weft.driver import explain
from weft.driver.request import make_config, open_cluster
from weft.errors import MemberFailed
from weft.job.fitted_settings import DEFAULT_PATTERN
from weft.storage.run_folder import RunFolder
from weft.testing import out_of_memory

pytestmark = [pytest.mark.full, pytest.mark.multiprocess]

MB = 10**6
FAULT = {"faults": [out_of_memory(rank=0, step=4)], "save_every": 2}


def run(task_class, folder, **settings):
    """Return the result, and the warnings about changed settings. Unlike other tests, these name no pattern."""
    messages = Messages()
    settings = {"steps": STEPS, "batch": BATCH, "device": "cpu", "workers": 2} | settings
    result = weft.run(target(task_class), run_dir=folder, observer=messages, quiet=True, **settings)
    return result, [text for text in messages.warnings if "The run now uses" in text]


# -- real limits


class LargeBatch(weft.Task):
    """Sequences in float64. If ``is_limited``, the kernel lets each process allocate only ``room_mb`` more."""

    width = 16
    depth = 3
    room_mb = 260

    def __init__(self, is_limited: bool = False):
        self.is_limited = is_limited

    def length(self, index):
        return 5000 if index < 96 else 4  # so that the validation is far from the limit

    def data(self):
        import torch.distributed.fsdp  # before the limit applies

        generator = torch.Generator().manual_seed(0)
        rows = [torch.randn(self.length(index), 1, generator=generator).double() for index in range(128)]
        self.optimizer([nn.Parameter(torch.zeros(1))])  # for its imports
        if self.is_limited and resource.getrlimit(resource.RLIMIT_DATA)[0] == resource.RLIM_INFINITY:
            limit = psutil.Process().memory_info().data + self.room_mb * MB
            resource.setrlimit(resource.RLIMIT_DATA, (limit, resource.RLIM_INFINITY))
        return rows[:96], rows[96:]

    def model(self):
        width = self.width
        layers = [
            nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))
            for _ in range(self.depth)
        ]
        return nn.Sequential(nn.Linear(1, width), *layers, nn.Linear(width, 1)).double()

    def collate(self, rows):
        return nn.utils.rnn.pad_sequence(rows, batch_first=True)

    def loss(self, model, batch):
        mask = batch != 0
        errors = (model(batch) - batch.sin()).square() * mask
        return (errors.sum((1, 2)) / mask.sum((1, 2))).mean()

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=1e-3, eps=1e-4)


class OneLongExample(LargeBatch):
    long = {41: 5000}

    def length(self, index):
        return self.long.get(index, 4)


class LongValidation(OneLongExample):
    long = {120: 20_000}


class LargeState(OneLongExample):
    long = {}
    width = 512
    depth = 10
    room_mb = 480


class Grouped(LargeBatch):
    def example_length(self, example):
        return len(example)


LIMITED = {"task_options": {"is_limited": True}, "batch": 32, "steps": 3}


@pytest.mark.parametrize(
    ("task_class", "workers", "flag", "subject"),
    [
        (LargeBatch, 2, "-o accumulate=", "The preflight"),
        (OneLongExample, 2, "-o accumulate=", "Worker"),
        (LongValidation, 2, "--eval-batch", "Worker"),
        (LargeState, 4, "--pattern sharded", "The preflight"),
        (Grouped, 2, "-o micro_tokens=", "The preflight"),
    ],
)
def test_a_limited_run_equals_an_unlimited_plain_loop(tmp_path, task_class, workers, flag, subject):
    result, changes = run(task_class, tmp_path, workers=workers, **LIMITED)
    assert 1 <= len(changes) <= 2
    assert changes[0].startswith(subject)
    assert flag in changes[-1]
    assert len(result.fitted) == 1
    assert (
        distance(result.model(task=task_class()).state_dict(), train_reference(task_class(), steps=3, batch=32)) < 1e-9
    )


def explained(task_class, workers):
    options = LIMITED["task_options"]
    config = make_config(target(task_class), DEFAULT_PATTERN, "local", options, {}, 32, workers, partition="shuffle")
    messages = Messages()
    with open_cluster(config) as session:
        return explain(config, session, messages), " ".join(messages.warnings)


def test_explain_gives_the_need_the_room_and_the_settings():
    plan, text = explained(LargeState, workers=4)
    assert plan.pattern == "sharded"
    assert "optimizer 336 MB" in text
    assert "left under ulimit -d" in text
    from_shapes, _ = explained(LargeState, workers=1)
    assert from_shapes.members[0].memory["optimizer"] == pytest.approx(336e6, rel=0.01)
    assert "would fit on about 3 workers" in " ".join(from_shapes.notes)


KEPT = []


class Leaking(OneLongExample):
    long = {}

    def loss(self, model, batch):
        KEPT.append(torch.ones(4 * MB, dtype=torch.uint8))
        return super().loss(model, batch)


def test_a_task_that_keeps_tensors_is_named(tmp_path):
    with pytest.raises(MemberFailed, match="probably keeps tensors"):
        run(Leaking, tmp_path, **LIMITED | {"steps": 1000, "save_every": 10})
    folder = RunFolder.open(tmp_path)
    assert folder.config().pattern_options == {}, "the changes have not helped"
    assert list(folder.checkpoints.glob("step-*"))


# -- simulated GPUs


class Llama(weft.Task):
    """The backward pass of a batch with the marked example needs a fifth of the GPU for each example."""

    MARKED = 41

    def model(self):
        import transformers

        sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_hidden_layers": 4}
        config = transformers.LlamaConfig(vocab_size=64, use_cache=False, **sizes)
        return transformers.LlamaForCausalLM(config).double()

    def data(self):
        tokens = torch.randint(64, (48, 6), generator=torch.Generator().manual_seed(0))
        tokens[:, 0] = torch.arange(48)
        return list(tokens), None

    def loss(self, model, batch):
        logits = model(batch).logits
        if logits.is_cuda and logits.requires_grad and (batch[:, 0] == self.MARKED).any():
            logits.register_hook(self.allocate)
        return F.cross_entropy(logits[:, :-1].flatten(0, 1), batch[:, 1:].flatten())

    def allocate(self, gradient):
        _, total = torch.cuda.mem_get_info()
        gradient.new_empty(total // 5 * len(gradient), dtype=torch.uint8)

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1, momentum=0.9)


@pytest.mark.gpus(2)
@pytest.mark.parametrize("pattern", ["allreduce", "sharded", "pipeline"])
def test_one_gpu_is_full_in_a_backward_pass(tmp_path, monkeypatch, pattern):
    pytest.importorskip("transformers")
    monkeypatch.setenv("SIMULATED_GPU_BYTES", str(100 * MB))
    batch = 40 if pattern == "pipeline" else 16  # which begins with up to eight micro-batches
    result, changes = run(Llama, tmp_path, pattern=pattern, device="cuda", batch=batch, steps=4, save_every=1)
    assert changes[0].startswith("Worker")
    assert "ran out of GPU memory" in changes[0]
    assert "recompute" not in result.fitted["pattern_options"]
    assert distance(result.model().state_dict(), train_reference(Llama(), steps=4, batch=batch)) < 1e-9


class Deep(LargeBatch):
    depth = 12

    def length(self, index):
        return 1000


@pytest.mark.gpus(1)
def test_a_gpu_has_room_for_one_example(tmp_path, monkeypatch):
    monkeypatch.setenv("SIMULATED_GPU_BYTES", str(22 * MB))
    options = {"recompute": False}
    result, _ = run(Deep, tmp_path, pattern_options=options, workers=1, device="cuda", batch=2, steps=2)
    assert result.fitted == {"pattern_options": {"accumulate": 2}}
    assert distance(result.model().state_dict(), train_reference(Deep(), steps=2, batch=2)) < 1e-9


# -- the rules


class Normalized(Recipe):
    norm = nn.BatchNorm1d


class Summed(Recipe):
    def loss(self, model, batch):
        return F.mse_loss(model(batch["x"]), batch["y"], reduction="sum") / 40


class Counting(Recipe):
    calls = 0

    def loss(self, model, batch):
        self.calls += 1
        return super().loss(model, batch)


class Gathering(Recipe):
    def loss(self, model, batch):
        return weft.gather(model(batch["x"])).var(0).mean()


@pytest.mark.parametrize(
    ("task_class", "settings", "options"),
    [
        (Recipe, {"workers": 1}, {"accumulate": 2}),
        (Recipe, {"pattern": weft.AllReduce()}, {"accumulate": 2}),
        (Recipe, {"cluster": "inprocess"}, {"accumulate": 2}),
        (Recipe, layout("localsgd"), {"within": {"accumulate": 2}}),
        (Recipe, {"pattern_options": {"accumulate": 1}}, {"recompute": True}),
        (Normalized, {"workers": 1}, {"recompute": True}),
        (Summed, {"workers": 1}, {"accumulate": 2}),
        (Counting, {"workers": 1}, {"recompute": True}),
        (Gathering, {}, {"recompute": True}),
    ],
)
def test_batches_are_divided_only_if_that_is_allowed_and_exact(tmp_path, task_class, settings, options):
    result, changes = run(task_class, tmp_path, **FAULT, **settings)
    assert result.fitted == {"pattern_options": options}
    assert len(changes) == 1
    weights, _ = train_plainly(task_class())
    assert distance(result.model().state_dict(), weights) < 1e-9


@pytest.mark.parametrize(
    ("task_class", "settings", "text"),
    [
        (Recipe, {"restarts": 0}, "not applied -o accumulate=2 automatically. --restarts 0"),
        (
            Normalized,
            {"pattern_options": {"recompute": False}},
            "accumulate=2 automatically. BatchNorm.*\n.*You have set recompute",
        ),
    ],
)
def test_the_error_names_the_options_that_weft_may_not_change(tmp_path, task_class, settings, text):
    with pytest.raises(MemberFailed, match=text):
        run(task_class, tmp_path, **FAULT, **settings)
    assert resume(tmp_path)[0].resumed_at == 2


class OneAtATime(Recipe):
    def loss(self, model, batch):
        assert batch["id"].max() < EXAMPLES or len(batch["id"]) == 1
        return super().loss(model, batch)


@pytest.mark.parametrize("name", ["allreduce", "sharded", "ps", "federated"])
def test_eval_batch_limits_every_validation_batch(tmp_path, name):
    result, _ = run(OneAtATime, tmp_path, eval_batch=1, **layout(name))
    validation = torch.utils.data.default_collate(Recipe().data()[1])
    assert result.loss == pytest.approx(Recipe().loss(result.model(), validation).item(), abs=1e-9)


def test_a_private_run_does_not_adapt(tmp_path):
    pattern = weft.Federated(clients=4, rounds=5, stack="off", privacy=weft.Privacy("client", 8.0))
    with pytest.raises(MemberFailed, match="never adapts to its data"):
        run(Recipe, tmp_path, pattern=pattern, steps=None, workers=1, **FAULT)


def test_a_resume_keeps_the_settings_until_the_user_sets_them(tmp_path):
    run(Recipe, tmp_path, steps=4, **FAULT)
    assert resume(tmp_path, steps=5)[0].fitted == {"pattern_options": {"accumulate": 2}}
    assert resume(tmp_path, steps=6, workers=4)[0].fitted == {"pattern_options": {"accumulate": 1}}
    result, _ = resume(tmp_path, workers=2, pattern_options={"accumulate": 1}, faults=[out_of_memory(0, STEPS)])
    assert result.fitted == {"pattern_options": {"recompute": True}}
    assert json.loads((tmp_path / "result.json").read_text())["fitted"] == result.fitted
    assert_equals_plain_loop(result, Recipe())


class FailingOnce(Recipe):
    """The first worker that finds a checkpoint fails in its optimizer step."""

    def __init__(self, folder: str = "", how: str = ""):
        self.folder = folder
        self.how = how

    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: self.fail() or 1.0)

    def fail(self):
        if not self.how or not list(Path(self.folder).glob("run/checkpoints/step-*")):
            return
        try:
            Path(self.folder, "failed").mkdir()
        except FileExistsError:
            return
        if self.how == "oom_kill":
            die_of_oom()
        elif self.how == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        raise MemoryError


class FailingWithAttribute(FailingOnce, Counting):
    pass


@pytest.mark.parametrize(
    ("how", "fitted"),
    [("oom_kill", {"pattern_options": {"accumulate": 2}}), ("kill", {}), ("error", {"pattern": "sharded"})],
)
def test_the_cause_of_a_failure_decides_the_change(tmp_path, monkeypatch, how, fitted):
    use_mock_cgroup(tmp_path, monkeypatch)
    result, _ = run(FailingOnce, tmp_path / "run", task_options={"folder": str(tmp_path), "how": how}, save_every=2)
    assert (tmp_path / "failed").exists()
    assert result.fitted == fitted
    assert_equals_plain_loop(result, FailingOnce())


def test_changed_attributes_do_not_keep_a_run_from_sharding(tmp_path):
    options = {"folder": str(tmp_path), "how": "error"}
    result, _ = run(FailingWithAttribute, tmp_path / "run", task_options=options, save_every=2)
    assert result.fitted == {"pattern": "sharded"}


def test_the_pattern_stays_if_it_is_named(tmp_path):
    options = {"folder": str(tmp_path), "how": "error"}
    with pytest.raises(MemberFailed, match="not applied --pattern sharded automatically. You have set"):
        run(FailingOnce, tmp_path / "run", task_options=options, save_every=2, pattern="allreduce")
