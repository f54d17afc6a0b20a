"""Attached and unmodified scripts compute on GPUs what they compute on CPUs."""

import json
import math
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from tests.support.new_process import in_new_process
from tests.support.reference import distance
from tests.support.scripts.attached_scripts import Net, Plain, examples, make_loader
from tests.support.scripts.ddp_scripts import source
from tests.support.scripts.script_workers import from_source, on_workers, verdict_of
from tests.support.tiers import rest_soak
from torch import nn

import weft

pytestmark = [pytest.mark.multiprocess, pytest.mark.gpus(2), pytest.mark.warm]


def attached(device, kind="", crashes_at=0, attach=weft.attach):
    """Train with clipping, a scaler and a schedule, save within an epoch and at its end, and evaluate."""
    run = attach()
    model, dataset = Net(kind).to(device), examples(33)
    options = {}
    if kind == "global":  # the counts and the statistics stay on the GPU
        model.noise = (nn.BatchNorm1d if attach is Plain else nn.SyncBatchNorm)(4).to(device)
        options = {"weight": torch.tensor([1.0, 9.0, 3.0], device=device), "ignore_index": 0, "label_smoothing": 0.1}
    optimizer = (torch.optim.SGD if kind == "sparse" else torch.optim.AdamW)(model.parameters(), 0.02)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    scaler = torch.amp.GradScaler(device, growth_interval=5, enabled=kind != "sparse")
    model, optimizer, loader = run.prepare(model, optimizer, make_loader("generator", dataset))
    saves = attach is weft.attach
    for epoch in range(run.load().get("epoch", 0) if saves else 0, 3):
        for x, y in loader:
            assert x.device.type == device
            optimizer.zero_grad()
            overflows = kind == "overflow" and (x.cpu() == dataset[7][0]).all(1).any()
            scaler.scale(F.cross_entropy(model(x), y, **options) * (math.inf if overflows else 1)).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.layers.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            if saves and run.step == crashes_at:
                raise ZeroDivisionError
            if saves and run.step in (5, 8):
                run.save(epoch=epoch)
    model.eval()
    with torch.no_grad():
        outputs = [(run.gather(out := model(x)), run.mean(out.mean())) for x, _ in loader]
    assert {each.device.type for each in outputs[0]} == {device}
    return model.state_dict() | dict(zip(("gathered", "mean"), outputs[0]))


def unmodified(device, **lines):
    build = f"net.to({device!r}); batch = lambda step: batch_of(step, rank).to({device!r})"
    text = source(**lines | {"build": f"{lines.get('build', '')}\n{build}"})
    if device == "cuda":
        start = "torch.cuda.set_device(this_process().handle.spec.member); init_process_group('nccl')"
        text = text.replace("init_process_group()", start)
    return from_source(text)()


NORM = {"build": "net.a = nn.Sequential(net.a, nn.BatchNorm1d(40))", "after": "dist.all_reduce(loss.detach())"}
#: Rows of (script, pattern). Under plain allreduce, the reference of an attached script runs without Weft. All other
#: references are the same run on CPUs, which tests/scripts/ compares with plain loops.
COMMON = [
    (script, pattern)
    for script in (attached, partial(unmodified, **NORM))
    for pattern in ("allreduce", "localsgd every=3", "allreduce compress=topk:0.1")
] + [(partial(attached, kind="global"), "allreduce")]
OTHERS = [
    *((partial(attached, kind=kind), "allreduce") for kind in ("overflow", "sparse", "reentrant")),
    (partial(attached, kind="overflow"), "allreduce compress=topk:0.1"),
    *(
        (script, pattern)
        for script in (attached, unmodified)
        for pattern in (
            "allreduce overlap=on",
            "allreduce overlap=on compress=topk:0.1",
            "allreduce compress=powersgd:2",
            "localsgd every=2 outer=diloco compress=int8",
            "gossip every=2",
        )
    ),
]  # fmt: skip


def run_rows(rows, folder, device):
    return [
        on_workers(partial(script, device), folder / str(k), 2, pattern)[1] for k, (script, pattern) in enumerate(rows)
    ]


@pytest.mark.parametrize("rows", rest_soak([COMMON, OTHERS]), ids=["common", "others"])
def test_scripts_equal_their_reference(tmp_path, rows):
    for k, found in enumerate(in_new_process(run_rows, rows, tmp_path, "cuda")):
        script, pattern = rows[k]
        is_plain = pattern == "allreduce" and getattr(script, "func", script) is attached
        reference = partial(script, "cpu", attach=Plain) if is_plain else partial(script, "cpu")
        expected = on_workers(reference, tmp_path / f"cpu-{k}", 1 if is_plain else 2, pattern)[-1]
        assert distance(found, expected) < 1e-9, rows[k]
        plan = json.loads((tmp_path / str(k) / "run" / "plan.json").read_text())
        assert {member["device"] for member in plan["members"]} == {"cuda"}


def resumed(folder, pattern, kind, devices):
    for device, crashes_at in zip(devices, (7, 9)):
        with pytest.raises(ZeroDivisionError):
            on_workers(partial(attached, device, kind, crashes_at), folder, 2, pattern)
    return on_workers(partial(attached, devices[-1], kind), folder, 2, pattern)[1]


def check_resumes(folder, patterns):
    for k, pattern in enumerate(patterns):
        whole = on_workers(partial(attached, "cuda", "noisy"), folder / f"whole-{k}", 2, pattern)[1]
        assert distance(resumed(folder / str(k), pattern, "noisy", ["cuda"] * 3), whole) == 0, pattern
    (plain,) = on_workers(partial(attached, "cpu", attach=Plain), folder / "plain", 1)
    assert distance(resumed(folder / "moved", "allreduce", "", ["cuda", "cpu", "cuda"]), plain) < 1e-9


RESUMED = [
    ["allreduce compress=topk:0.1"],
    [
        "allreduce",
        "allreduce compress=powersgd:2",
        "localsgd every=3 outer=diloco compress=int8",
        "gossip rule=tracking",
    ],
]


@pytest.mark.parametrize("patterns", rest_soak(RESUMED), ids=["common", "others"])
def test_an_attached_script_resumes_exactly_and_on_another_device(tmp_path, patterns):
    in_new_process(check_resumes, tmp_path, patterns)


def random_numbers():
    torch.cuda.manual_seed_all(torch.initial_seed())  # each process starts with its own state
    run = weft.attach()
    before = torch.rand(50, device=run.device)
    model = nn.Sequential(nn.Linear(4, 50), nn.Dropout()).to(run.device)
    model, loader = run.prepare(model, make_loader("", examples(20)))
    masks = [model(x) == 0 for x, _ in loader]
    return before, masks[0], torch.rand(50, device=run.device)


def checked(penalty):
    run = weft.attach()
    model = Net("noisy").to(run.device)
    optimizer = torch.optim.Adam(model.parameters())
    for x, y in run.prepare(model, optimizer, make_loader("", examples(30)))[2]:
        optimizer.zero_grad()
        out = model(x + torch.randn_like(x))
        (F.cross_entropy(out, y) + penalty * out.sum()).backward()
        optimizer.step()


def check_randomness(folder):
    is_shared = [torch.equal(*pair) for pair in zip(*on_workers(random_numbers, folder))]
    assert is_shared == [True, False, True]
    assert verdict_of(partial(checked, 0), folder / "right").startswith("equal to a single process")
    assert verdict_of(partial(checked, 1), folder / "wrong").startswith("Not equal")


@pytest.mark.soak
def test_random_numbers_are_shared_outside_the_loop_and_replayed_in_the_equivalence_check(tmp_path):
    in_new_process(check_randomness, tmp_path)
