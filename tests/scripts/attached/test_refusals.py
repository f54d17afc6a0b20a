"""Unsupported scripts fail immediately with a cause and a remedy, never with a timeout or a wrong result."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.scripts.script_workers import from_source, on_workers, warnings_in
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import weft
from weft.errors import ConfigError, WeftError
from weft.patterns.registry import PATTERNS
from weft.report.trackers.settings import settings_of
from weft.scripts.attached import checkpoints
from weft.scripts.request import PATTERN, SUPPORTED_OPTIONS, make_config, request_from_environment
from weft.scripts.spec import ScriptRequest
from weft.storage.run_folder import RunFolder

SCRIPT = """
import numpy as np, torch, weft
from torch import nn
from torch.utils.data import *
early = torch.randn(12, 2)
run = weft.attach()
model, rows = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1)), torch.randn(12, 2)
optimizer, loader = torch.optim.SGD(model.parameters(), 0.1), DataLoader(rows, batch_size=4)
{before}
model, optimizer, loader = run.prepare(model, optimizer, loader, reduction=globals().get("reduction"))
{after}
for x in loader:
    loss = model(x).square().mean()
    {within}
    loss.backward()
    optimizer.step()
{end}
"""


def start(folder: Path, pattern: str = "allreduce", **lines: str) -> None:
    text = SCRIPT.format(**dict.fromkeys(("before", "after", "within", "end"), "") | lines)
    on_workers(from_source(text), folder, 2, pattern)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("lines", "said"),
    [
        ({"before": "loader = DataLoader(early, batch_size=4)"}, "not the same. Call weft.attach"),
        (
            {"before": "loader = DataLoader(rows, 4, sampler=np.roll(np.arange(12), run.rank))"},
            "Batch 1 .* not the same",
        ),
        ({"after": "loader = loader.original"}, "a batch that Weft has not seen"),
        ({"after": "optimizer = torch.optim.Adam(model.parameters())"}, "Adam updates the model"),
        ({"after": "run.prepare(nn.Linear(1, 1))"}, "to one call"),
        pytest.param(
            {"within": "run.is_main and run.mean(loss)"},
            r"rank 0 calls run.mean \(train.py:14\); rank 1 calls backward",
            marks=pytest.mark.smoke,
        ),
        ({"within": "if run.rank: break"}, "rank 1 has reached the end"),
        ({"within": "if run.rank: break", "pattern": "localsgd every=2"}, "rank 1 has reached the end"),
        *(
            (
                {
                    "after": "model[0].bias.data += 0; model.load_state_dict({'1.bias': early[0, :1]}, False)",
                    "pattern": pattern,
                },
                "run.barrier",
            )
            for pattern in ("allreduce", "sharded")
        ),
        ({"end": "model[0].bias.data = model[0].bias.data.clamp(0)", "pattern": "sharded"}, "Write in place"),
        ({"end": "run.is_main and run.save()"}, "rank 0 calls run.save"),
        ({"within": "optimizer.param_groups[0]['lr'] = 1e-7 * (1 + run.rank)"}, "learning rates"),
        ({"within": "model[0].bias.data += torch.randn(2)"}, "models differ"),
        ({"after": "(quiet := run.no_sync()).__enter__()"}, "outside run.no_sync"),
        (
            {"before": "model[0].requires_grad_(False)", "after": "model.requires_grad_()", "pattern": "gossip"},
            "Freeze it after",
        ),
        ({"end": "run.is_main and model(rows)", "pattern": "sharded"}, "Evaluate outside"),
        (
            {
                "before": "kept = [*model.parameters()]",
                "within": "nn.utils.clip_grad_norm_(kept, 1)",
                "pattern": "sharded",
            },
            "before run.prepare",
        ),
        ({"before": "optimizer = torch.optim.Adafactor(model.parameters())", "pattern": "sharded"}, "Task.optimizer"),
        ({"before": "optimizer = None", "pattern": "localsgd"}, "no optimizer was prepared"),
        (
            {
                "after": "loader = [*loader.original] * 2",
                "within": "run.weigh(4); model[0].bias.data += 1; continue",
                "pattern": "gossip",
            },
            "on a prepared optimizer",
        ),
        ({"within": "model[0].bias.data -= torch.autograd.grad(loss, model[0].bias)[0]; continue"}, "models differ"),
        (
            {
                "before": "other = torch.optim.Adam([scale := nn.Parameter(torch.ones(1))])",
                "within": "other.step(); loss *= scale[0]",
            },
            r"Adam trains 1 tensor that Weft does not synchronize",
        ),
        (
            {"within": "loss += model[0](x).mean() if run.rank else model[1](x).mean()", "pattern": "sharded"},
            "same blocks",
        ),
        (
            {"before": "exec('optimizer.step()', {'__name__': 'transformers.trainer', 'optimizer': optimizer})"},
            "Trainer of transformers",
        ),
        ({"after": "run.gather(['a', 'b'])"}, "got a value of type str"),
        ({"before": "reduction = 'sum'"}, "Remove that argument"),
        (
            {"before": "reduction = 'sum'", "within": "loss = torch.amp.GradScaler('cpu').scale(loss / 3)"},
            "Remove that",
        ),
        ({"within": "run.weigh(2); loss = model(x).sum()"}, "reduction='sum'"),
        ({"within": "z = model[0](x); loss = nn.CrossEntropyLoss()(z @ z.T / 2, torch.arange(2))"}, "weft.gather"),
        ({"before": "model.append(nn.SyncBatchNorm(1))", "pattern": "localsgd"}, "'2' is a SyncBatchNorm"),
        ({"before": "model[0].table = nn.Embedding(2, 2, max_norm=1)"}, "Remove max_norm"),
        ({"after": "model.state_dict()['0.bias'].zero_()", "pattern": "sharded"}, "is a copy"),
        *(
            (
                {"before": "model.register_buffer('queue', torch.ones(9, 2))", "within": write, "pattern": pattern},
                "a part of the buffer 'queue'",
            )
            for pattern, write in [
                ("allreduce", "model.queue[run.step] = x[0]"),
                ("sharded", "model.queue = torch.cat([x, model.queue[:-2]])"),
            ]
        ),
    ],
)
def test_unsupported_script_is_rejected(tmp_path: Path, lines: dict[str, str], said: str) -> None:
    with pytest.raises(WeftError, match=said):
        start(tmp_path, **lines)


@pytest.mark.ci
@pytest.mark.multiprocess
def test_prepare_rejects_invalid_arguments(tmp_path: Path) -> None:
    def script() -> None:
        run, model, rows = weft.attach(), nn.Linear(2, 1), torch.randn(12, 2)
        for objects, message in [
            ((model, DataLoader(rows, 4, sampler=DistributedSampler(rows, 2, 0))), "shuffle=True"),
            ((model, DataLoader(rows)), "batch_size=1 is the global batch"),
            ((model, rows.split(4)), "run.split"),
            ((model, torch.optim.SGD([*model.parameters(), nn.Parameter(torch.ones(3))])), "no prepared model holds"),
            ((nn.Linear(2, 1 + run.rank),), r"weight is .*\(1, 2\).* \(2, 2\)"),
        ]:
            with pytest.raises(WeftError, match=message):
                run.prepare(*objects)

    on_workers(script, tmp_path)


@pytest.mark.ci
@pytest.mark.multiprocess
def test_an_earlier_run_is_not_written_over(tmp_path: Path) -> None:
    start(tmp_path, end="run.save()")
    before = {path: path.read_bytes() for path in (tmp_path / "run").rglob("*.*")}
    loader = "other = run.prepare(torch.utils.data.DataLoader(range(8), batch_size=4)); run.load()"
    for lines, said in (({}, r"Call run.load\(\) before"), ({"after": loader}, "1 loader, but the script has 2")):
        with pytest.raises(WeftError, match=said):
            start(tmp_path, "localsgd", end="run.save()", **lines)
    (tmp_path / "run" / "finished-steps.json").unlink(missing_ok=True)  # it only protects the earlier model
    assert {path: path.read_bytes() for path in (tmp_path / "run").rglob("*.*")} == before


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("lines", "said"),
    [
        ({"within": "model.state_dict()", "pattern": "localsgd every=3"}, "run.sync()"),
        ({"within": "loss = nn.MSELoss(reduction='sum')(model[0](x), x) / 4"}, "cannot tell"),
        ({"before": "reduction = 'mean'", "within": "loss = nn.MSELoss(reduction='sum')(model[0](x), x) / 4"}, ""),
        ({"within": "loss += model(torch.ones(5, 2)).sum()"}, "cannot tell"),
        ({"within": "loss = nn.KLDivLoss(reduction='batchmean')(model[0](x), x.abs())"}, ""),
        ({"within": "loss = loss * nn.CrossEntropyLoss()(model[0](x), torch.tensor([0, -100]))"}, "run.weigh"),
        ({"before": "reduction = 'sum'", "within": "loss = loss * len(x)"}, ""),
        (
            {"before": "loader = DataLoader(rows, 5)", "after": "loader = [2 * x for x in loader]"},
            "fetches batches ahead",
        ),
        ({"before": "loader = DataLoader(rows, 5)", "after": "next(iter(loader))", "within": "model(2 * x)"}, ""),
        (
            {"after": "other = iter(run.prepare(DataLoader(rows, 3)))", "within": "loss += model(next(other)).mean()"},
            "combines several",
        ),
        *(
            (
                {
                    "before": "model.register_buffer('queue', torch.zeros(2))",
                    "within": "model.queue.lerp_(x[0], 0.01)",
                    "pattern": pattern,
                },
                "buffers (queue)",
            )
            for pattern in ("allreduce", "sharded", "localsgd every=1")
        ),
        ({"before": "model.register_buffer('count', torch.zeros(1))", "within": "model.count += 1"}, ""),
        ({"within": "loss += 0.1 * sum(p.abs().sum() for p in model.parameters())"}, ""),
        (
            {
                "after": "other = iter(run.prepare(DataLoader(rows, 3)))",
                "within": "loss += model[0](next(other)).mean()",
            },
            "combines several",
        ),
        (
            {
                "before": "other = torch.optim.SGD([dual := nn.Parameter(torch.ones(()))])",
                "within": "(dual * run.mean(loss)).backward(); other.step()",
            },
            "",
        ),
        ({"after": "run.prepare(torch.optim.lr_scheduler.StepLR(optimizer, run.workers))"}, "do not scale schedule"),
        (
            {
                "within": "noise = torch.zeros(2, requires_grad=True); inner = torch.optim.SGD([noise]); noise.mean().backward(); inner.step()"
            },
            "",
        ),
        ({"before": "rng = run.prepare(np.random.default_rng(0))", "within": "rng.random()", "end": "run.save()"}, ""),
        (
            {
                "within": "torch.rand(3); loss = nn.CrossEntropyLoss()(model[0](x), torch.tensor([0, -100])); run.weigh(1)",
                "end": "run.prepare(DataLoader(random_split(rows, [6, 6])[0], 2))",
            },
            "",
        ),
    ],
)
def test_likely_mistakes_get_a_warning(tmp_path: Path, lines: dict[str, str], said: str) -> None:
    start(tmp_path, **lines)
    assert [said in text for text in warnings_in(tmp_path)] == [True] * bool(said)


@pytest.mark.multiprocess
def test_a_sum_that_an_earlier_release_averaged_needs_a_declaration(tmp_path: Path) -> None:
    lines = {"within": "loss = model(x).sum()", "after": "run.load()", "end": "run.save()"}
    save = checkpoints.save_jointly

    def as_before(root, parts, *args):
        for part in parts.values():
            part.pop("adds_sums", None)
        return save(root, parts, *args)

    with mock.patch.object(checkpoints, "save_jointly", as_before):
        start(tmp_path, **lines)
    with pytest.raises(WeftError, match="reduction='mean'"):
        start(tmp_path, **lines)
    start(tmp_path, before="reduction = 'mean'", **lines)


@pytest.mark.parametrize(
    ("pattern", "said"),
    [
        *((name, r"Task\.") for name in PATTERNS if name not in SUPPORTED_OPTIONS),
        ("allreduce clip_norm=1", "clip_grad_norm_"),
        ("allreduce compile=true", "call torch.compile"),
        ("sharded recompute=true", "torch.utils.checkpoint"),
        ("localsgd within.recompute=true", "torch.utils.checkpoint"),
        ("localsgd island=2", "supports only every"),
        ("gossip rule=adpsgd", "Task.loss"),
        ("localsgd evry=2", "every"),
    ],
)
def test_unsupported_pattern_is_rejected_before_launch(pattern: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        make_config(request_from_environment({PATTERN: pattern}), ["train.py"], 2)


def test_command_and_script_must_not_contradict_each_other() -> None:
    command = ScriptRequest(pattern="localsgd", options={"every": "5"})
    assert command.merged(ScriptRequest(pattern="localsgd", options={"every": 5}, keep=1), "the script").keep == 1
    with pytest.raises(ConfigError, match="every=5.* in the launch command.*every=6"):
        command.merged(ScriptRequest(pattern="localsgd", options={"every": 6}), "the script")


def test_resumed_run_keeps_its_trackers(tmp_path: Path) -> None:
    run_dir = str(tmp_path / "run")
    first = make_config(ScriptRequest(run_dir=run_dir, track="tensorboard", keep=7), ["train.py"], 2)
    RunFolder.create(tmp_path / "run").write_config(first)
    again = make_config(ScriptRequest(run_dir=run_dir), ["train.py"], 2)
    assert (again.track, again.keep) == ("tensorboard", 7)
    assert make_config(ScriptRequest(run_dir=run_dir, track="none"), ["train.py"], 2).track == "none"
    assert "calls run.save()" in weft_command("export", run_dir).stderr


@pytest.mark.multiprocess
def test_mixing_up_tasks_and_scripts_is_explained(tmp_path: Path) -> None:
    (tmp_path / "train.py").touch()
    done = weft_command("launch", "--keep-best", "loss", "train.py", cwd=tmp_path)
    assert (done.returncode, "--keep-best applies only to tasks" in done.stderr) == (2, True)
    assert "weft launch train.py" in weft_command("run", "train.py", cwd=tmp_path).stderr


def test_trackers_get_script_arguments_with_secrets_masked() -> None:
    command = ["train.py", "--lr", "0.1", "--shift", "-2", "--amp", "--hf-token", "abcdefgh", "--batch-size=8"]
    settings = settings_of(make_config(ScriptRequest(), command, 2), None)
    options = [settings[f"task_options.{name}"] for name in ("lr", "shift", "amp", "hf_token", "batch_size")]
    assert options == [0.1, -2, True, "***", 8]
    assert "abcdefgh" not in str(settings)
    assert "epochs" not in settings
