"""Every built-in task and every example trains on GPUs, and can be evaluated, exported and reported."""

import json
import math
import runpy
import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_model
from tests.support.data import gallery_files
from tests.support.models.pretrained import save_model, save_texts
from tests.support.new_process import in_new_process
from tests.support.patterns.sites import NAMES, Clinic, Consortium
from tests.support.reference import distance
from tests.support.scripts import frameworks
from tests.support.scripts.guide import SHORT, trained
from tests.support.scripts.script_workers import on_workers
from tests.support.tiers import rest_soak
from tests.support.training import train

import weft
from weft.events import read_events
from weft.report.html import write_report
from weft.tasks import TASKS

EXAMPLES = Path(__file__).parents[2] / "examples"

#: The settings of each task's run. The first rows are in the full tier.
RUNS = {
    "field": {},
    "digits": {},
    "series": {},
    "hospitals": {"pattern": weft.Federated(rounds=2), "steps": None},
    "own_task.py": {},
    "unusual.py": {},
    "two_optimizers.py": {},
    "digits-mlp": {},
    "demo_task.py": {"task_options": {"test_windows": 8}, "batch": 4},
    "codelm": {"task_options": {"layers": 1, "test_windows": 8}, "batch": 4},
    "text": {"task_options": {"layers": 1, "test_windows": 8, "data": torch.serialization.__file__}, "batch": 4},
    "fraud": {},
    "diabetes": {},
    "keyboard": {},
    "synthetic": {},
    "wordvec": {},
    "recommend": {},
    "image_folder.py": {"task_options": {"data": "shapes"}, "loaders": 2},
    "detection.py": {"batch": 8},
    "segmentation.py": {},
    "diffusion.py": {"task_options": {"width": 8, "sampling_steps": 1}},
    "fine_tune.py": {"task_options": {"model": "bert", "data": "texts.csv"}},
    **{name: {"task_options": options, "batch": 4} for name, options in gallery_files.OPTIONS.items()},
    "flower/digits_task.py": {"pattern": weft.Federated(rounds=2), "steps": None},
    "sites/tumors.py": {"pattern": weft.Federated(rounds=2), "steps": None},
}
#: The examples that are not tasks. Each group has a test below.
PROGRAMS = {
    "elastic_averaging.py",  # in tests/patterns/custom/
    "hospitals.py",
    "scripts/gan.py",
    "flower/digits_app.py",
    *(f"scripts/{name}_{when}.py" for name in SHORT for when in ("before", "after")),
    *(f"unmodified/with_{kind}.py" for kind in frameworks.KINDS),
}
WITHOUT_TENSORS = {"demo.py", "sites/make_data.py", "flower/run_locally.py"}


def on_gpus(test):
    return pytest.mark.multiprocess(pytest.mark.gpus(2)(test))


def test_every_task_and_example_file_is_listed():
    files = {str(path.relative_to(EXAMPLES)) for path in EXAMPLES.rglob("*.py")}
    runs = {name.partition(":")[0] for name in RUNS}
    assert {*runs, *PROGRAMS, *WITHOUT_TENSORS} == {*TASKS, *files}


def check_run(folder):
    """Check that the run used GPUs, and that it has a report."""
    plan = json.loads((Path(folder) / "plan.json").read_text())
    assert {member["device"].partition(":")[0] for member in plan["members"]} == {"cuda"}
    assert "cuda" in write_report(folder).read_text()


@on_gpus
@pytest.mark.parametrize("name", rest_soak(RUNS, keep=7))
def test_task_trains_on_gpus_and_exports(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    if name == "graphs.py" and torch.__version__.endswith("+cpu"):
        pytest.xfail("torch_geometric calls torch.__config__.show(), which the GPU simulator does not support")
    if name == "fine_tune.py" or name in gallery_files.OPTIONS:
        monkeypatch.setenv("HF_HUB_OFFLINE", "1")
        monkeypatch.setenv("USE_HUB_KERNELS", "NO")  # on GPUs, transformers would download kernels
        pytest.importorskip("peft")
        save_model("bert", Path("bert"))
        save_texts(Path("texts.csv"))
    if name == "image_folder.py":
        runpy.run_path(EXAMPLES / name)["write_sample"]("shapes", per_class=30)
    if name in gallery_files.OPTIONS:
        gallery_files.write_files()
    if name in ("detection.py", "diffusion.py"):
        monkeypatch.setenv("USE_HUB_KERNELS", "NO")
        pytest.importorskip("diffusers")
    if name == "sites/tumors.py":
        runpy.run_path(EXAMPLES / "sites" / "make_data.py")
    task = name if name in TASKS else str(EXAMPLES / name)
    result = weft.run(task, workers=2, run_dir="run", **{"steps": 2} | RUNS[name])
    check_run("run")
    events = list(read_events(Path("run", "events.jsonl")))
    assert {event.member for event in events if "peak_gpu_bytes" in event.values} == {0, 1}
    assert any(event.kind == "picture" for event in events) == (name in ("field", "diffusion.py"))
    assert all(map(math.isfinite, result.metrics.values()))
    assert math.isfinite(result.loss) or name == "detection.py"  # which has no validation loss
    load_model(result.model(), weft.export("run").path)


@on_gpus
@pytest.mark.soak
def test_the_hospitals_example(monkeypatch, capsys):
    def run(*args, original=weft.run, **settings):
        check_run((result := original(*args, **settings)).run_dir)
        return result

    monkeypatch.setattr(weft, "run", run)
    monkeypatch.setattr("sys.argv", ["hospitals.py", "--deals", "1"])
    runpy.run_path(EXAMPLES / "hospitals.py", run_name="__main__")
    assert "federated, each with its own model" in capsys.readouterr().out


def guide_script(name, when, device, arguments, dtype=torch.float64):
    with pytest.MonkeyPatch.context() as patch:
        if device == "cpu":
            patch.setattr(torch.cuda, "is_available", lambda: False)
        state, printed = trained(name, when, arguments, dtype)
    assert {tensor.device.type for tensor in state.values()} == {device}
    return state, printed


def check_guide_scripts(folder):
    import sklearn.datasets  # noqa: F401  (once, for all that are forked)

    def run(name, when, device, *more):
        script = partial(guide_script, name, when, device, *more)
        return on_workers(script, folder / f"{name}-{when}-{device}-{len(more)}", 2 if when == "after" else 1)[0]

    for name, arguments in SHORT.items():
        expected, figure = run(name, "before", "cpu", arguments)
        for when in ("before", "after"):
            found, printed = run(name, when, "cuda", arguments)
            assert distance(found, expected) < 1e-9, (name, when)
            assert printed == pytest.approx(figure)
        check_run(folder / f"{name}-after-cuda-1" / "run")
    assert weft.export(folder / "gpt-after-cuda-1" / "run").step == 10
    before, after = (run("gpt", when, "cuda", "--steps 10", torch.float32)[1] for when in ("before", "after"))
    assert after == pytest.approx(before, rel=0.01)  # with mixed precision


@on_gpus
@pytest.mark.soak
def test_the_attached_scripts(tmp_path):
    in_new_process(check_guide_scripts, tmp_path)


@on_gpus
@pytest.mark.soak
def test_the_gan(tmp_path):
    command = [*frameworks.LAUNCH, "--workers=2", "--run-dir=run", EXAMPLES / "scripts" / "gan.py", "--epochs=1"]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=280)
    check_run(tmp_path / "run")


@on_gpus
@pytest.mark.soak
@pytest.mark.parametrize(
    "options", ["", "-p localsgd -o every=4", "--compress topk:0.1"], ids=["allreduce", "localsgd", "topk"]
)
@pytest.mark.parametrize("kind", frameworks.KINDS)
def test_an_unmodified_script(tmp_path, monkeypatch, kind, options):
    """The reference runs on CPUs: under torchrun for allreduce, and otherwise with the same options."""
    pytest.importorskip({"trainer": "transformers", "ddp": "torch"}.get(kind, kind))
    edits, arguments = frameworks.KINDS[kind]
    if kind == "trainer":  # CPUs and GPUs sample different dropout masks
        edits = edits | {"vocab_size=256": "resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, vocab_size=256"}
    monkeypatch.setitem(frameworks.KINDS, kind, (edits, f"{arguments} --epochs {0.1 if kind == 'trainer' else 1}"))
    launch = [*frameworks.LAUNCH, *options.split()]
    found = frameworks.train(tmp_path, kind, [*launch, "--run-dir", "run"], "found")
    check_run(tmp_path / "run")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert (
        distance(found, frameworks.train(tmp_path, kind, launch if options else frameworks.TORCHRUN, "expected")) < 1e-9
    )


class WeightedClinic(Clinic):
    def data(self):
        self.offset = torch.zeros(1, device=self.device)
        return super().data()

    def model(self):
        self.scale = torch.nn.PReLU(init=0.5).double().requires_grad_(False)
        return super().model()

    def loss(self, model, batch):
        return super().loss(lambda x: self.scale(model(x)) + self.offset, batch)


def train_at_sites(folder, pattern):
    with Consortium(folder) as consortium, pytest.MonkeyPatch.context() as patch:
        patch.setattr("tests.support.patterns.sites.TASK", f"{__name__}:WeightedClinic")
        for name in NAMES:
            consortium.start_site(name, {"dropout": 0.0})
        consortium.serve(pattern, WeightedClinic(dropout=0.0))
        assert {site.trainer.task.device.type for site in consortium.sites.values()} == {"cuda"}
        return consortium.train(pattern.rounds)


@on_gpus
@pytest.mark.soak
def test_task_device_is_set_at_federated_sites(tmp_path):
    pattern = weft.Federated(rounds=2)
    found = in_new_process(train_at_sites, tmp_path, pattern)
    expected = train(tmp_path, WeightedClinic(dropout=0.0), 1, pattern=pattern, steps=None, batch=16, device="cpu")
    assert distance(found, expected) < 1e-9


def run_flower_app(folder):
    from tests import test_flower as flower

    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.syspath_prepend(folder)
        for name in ("_run_id", "_node_id", "_task_id"):
            patch.setattr(flower.TaskIdentity, name, 1)
        server = runpy.run_path("digits_app.py")["server"]
        server(flower.grid_in(folder), flower.Context(1, 1, {}, flower.RecordDict(), {"dtype": "float64"}))
    assert torch.cuda.is_initialized()  # by the sites, because the server stays on the CPU


@on_gpus
@pytest.mark.soak
def test_the_flower_example(tmp_path):
    from tests import test_flower as flower  # skips the test without Flower

    folder = shutil.copytree(EXAMPLES / "flower", tmp_path / "app", ignore=shutil.ignore_patterns("*.state"))
    in_new_process(run_flower_app, folder)
    flower.assert_matches_simulation(folder, weft.Federated(rounds=3))
