"""The public API: every name in ``__all__`` resolves, and importing weft neither imports torch nor prints."""

from __future__ import annotations

import inspect
import subprocess
import sys

import pytest

import weft
from weft.config import SETTING_NAMES
from weft.settings import run_settings


def test_every_public_name_is_importable() -> None:
    assert len(weft.__all__) == len(set(weft.__all__))
    for name in weft.__all__:
        assert getattr(weft, name) is not None
    assert set(weft.__all__) <= set(dir(weft))


def test_weft_run_is_not_shadowed_by_a_submodule() -> None:
    """A submodule named ``weft.run`` would replace the function as soon as it was imported."""
    import weft.driver

    assert callable(weft.run)
    assert weft.run is weft.driver.run


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_importing_and_help_do_not_import_torch() -> None:
    code = (
        "import sys, weft, weft.cli, weft.driver, weft.job.validation, weft.patterns.registry, weft.clusters.local, weft.clusters.torchrun, weft.report.terminal\n"
        "assert 'torch' not in sys.modules, 'torch'\n"
        "assert 'sklearn' not in sys.modules"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert done.stdout == done.stderr == ""


def test_python_and_the_command_line_have_the_same_settings() -> None:
    """Each setting has Config's default, or None if the task or the cluster chooses its value."""
    run, resume = (inspect.signature(each).parameters for each in (weft.run, weft.resume))
    for name, setting in run_settings.SETTINGS.items():
        default = None if name in run_settings.DEFAULT_TO_NONE else run_settings.DEFAULTS[name]
        if name == "balance":  # its default is marked, so that --pattern auto may change it
            default = run_settings.DEFAULTS[name]
        assert run[name].default == default, name
        assert (name in resume) == setting.resumes, name
    assert set(run_settings.SETTINGS) == set(SETTING_NAMES)


@pytest.mark.multiprocess
@pytest.mark.parametrize(("platform", "system"), [("darwin", "macOS"), ("win32", "Windows")])
@pytest.mark.parametrize("use", ["runpy.run_module('weft', run_name='__main__')", "weft.Task, weft.run"])
def test_non_linux_platforms_get_a_clear_error(platform: str, system: str, use: str) -> None:
    code = f"import runpy, sys; sys.platform = {platform!r}; sys.modules['fcntl'] = None; import weft; {use}"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert f"Weft requires Linux, but this system is {system}." in done.stderr.splitlines()[-1]
    assert done.returncode == (2 if "runpy" in use else 1)
