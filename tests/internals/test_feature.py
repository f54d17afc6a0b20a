"""A missing name or an old library stops the feature that needs it, with an error that names the version."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.reference import Regression

import weft
from weft.errors import Incompatible
from weft.internals.feature import Feature
from weft.internals.training import LOADERS
from weft.tools.doctor.checks import Examiner

LIBRARY = """
__version__ = "1.10.0.dev20260101+cpu"

class Base:
    def __init__(self):
        super().__setattr__("_registered", {})

class Param(Base):
    _annotated: int

    def _method(self):
        self._late = self._read
        return hasattr(self, "_asked")

def mark(thing):
    def inner():
        thing._marked = True
"""
#: A sitecustomize module that renames an attribute throughout FSDP's source, as a new release of torch might.
RENAME = """
from importlib.machinery import SourceFileLoader

original = SourceFileLoader.get_code

def get_code(self, name):
    if not name.startswith("torch.distributed.fsdp._fully_shard"):
        return original(self, name)
    import re
    return compile(re.sub(r"\\b_unsharded_param\\b", "_gathered", self.get_source(name)), self.path, "exec")

SourceFileLoader.get_code = get_code
"""


@pytest.fixture
def library(monkeypatch):
    module = ModuleType("library")
    exec(LIBRARY, vars(module))
    monkeypatch.setitem(sys.modules, "library", module)


@pytest.mark.usefixtures("library")
@pytest.mark.parametrize(
    ("owner", "present", "absent"),
    [
        ("library", "Param mark", "_late"),
        ("library:Param", "_method _late _registered", "_annotated _read _asked _marked"),
        ("library:mark", "_marked", "_late"),
        ("library:Removed", "", "_method"),
        ("library.removed", "", "Param"),
    ],
)
def test_names_are_found_on_classes_and_instances(owner, present, absent):
    feature = Feature("Training", {owner: f"{present} {absent}"}, library="library")
    assert [name.rpartition(".")[2] for name in feature.missing] == absent.split()


@pytest.mark.usefixtures("library")
def test_the_error_names_the_feature_the_name_the_version_and_a_remedy():
    feature = Feature("Sharding", {"library:Param": "_late _gone"}, library="library", alternative="use allreduce")
    expected = (
        r"Sharding needs library.Param._gone, which library 1.10.0.dev\S+ does not have. Upgrade .* use allreduce"
    )
    with pytest.raises(Incompatible, match=expected):
        feature.require()


@pytest.mark.usefixtures("library")
@pytest.mark.parametrize(("since", "is_too_old"), [("", False), ("1.9", False), ("1.10", False), ("1.11", True)])
def test_versions_are_compared_as_numbers(since, is_too_old):
    assert Feature("Sharding", {}, library="library", since=since).is_too_old == is_too_old


@pytest.mark.parametrize(
    "pattern",
    [
        weft.Sharded(),
        weft.Tensor(),
        weft.Mesh(data=2, pipeline=2),
        weft.LocalSGD(every=2, island=2, within=weft.Sharded()),
    ],
    ids=str,
)
def test_an_old_torch_is_rejected_before_the_run_starts(tmp_path, monkeypatch, pattern):
    monkeypatch.setattr(torch, "__version__", "2.9.1")
    with pytest.raises(Incompatible, match=r"needs torch 2\.\d+ or newer, but torch 2\.9\.1 is installed"):
        weft.run(Regression(), pattern, workers=4, run_dir=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_the_doctor_skips_a_pattern_that_needs_a_newer_torch(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "2.9.1")
    examiner = Examiner({}, findings := [], insecure=False, timeout_s=60, on_begin=lambda name: None)
    examiner.check("sharded", lambda: examiner.train("sharded", 2, "cpu"), remedy="")
    assert [(each.status, "torch 2.9.1" in each.detail) for each in findings] == [("skipped", True)]


def test_explain_names_missing_dataloader_internals(monkeypatch):
    monkeypatch.setitem(vars(LOADERS), "missing", ["torch._C._remove_worker_pids"])
    done = weft_command("explain", "digits-mlp", "--cluster", "inprocess", check=True)
    assert "_remove_worker_pids" in done.stdout


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_a_renamed_fsdp_attribute_stops_only_sharded(tmp_path: Path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(RENAME)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")])))
    with weft.warm():
        with pytest.raises(Incompatible, match=r"FSDPParam\._unsharded_param") as raised:
            weft.run(Regression(), "sharded", workers=2, steps=1, run_dir=tmp_path / "sharded")
        assert f"torch {torch.__version__}" in raised.value.message
        assert weft.run("digits-mlp", "tensor", workers=2, steps=1, run_dir=tmp_path / "tensor").steps == 1


def test_names_are_found_after_a_library_has_wrapped_their_constructor(monkeypatch):
    original = torch.nn.Module.__init__

    def patched_init(self, *args, **kwargs):
        original(self, *args, **kwargs)

    monkeypatch.setattr(torch.nn.Module, "__init__", patched_init)
    assert not Feature("Training", {"torch.nn:Module": "_backward_hooks"}).missing
