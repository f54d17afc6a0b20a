"""The warning about outer momentum on top of SGD's momentum, and the collapse that it predicts."""

import pytest
from tests.support.command_line import weft_command

pytestmark = pytest.mark.full

WARNING = "warning: Outer momentum"


@pytest.mark.parametrize("pattern", ["localsgd", "gossip"])
@pytest.mark.parametrize(
    ("job", "warns"),
    [
        ("digits-mlp -o outer=diloco", True),
        ("digits-mlp -o outer=slowmo", True),
        ("digits-mlp", False),
        ("digits-mlp -t momentum=0 -o outer=diloco", False),
        ("codelm -t size=tiny -t seq_len=8 -o outer=diloco", False),
    ],
)
def test_the_plan_warns_of_momentum_on_both_levels(pattern, job, warns):
    command = f"explain {job} --pattern {pattern} --workers 2 --cluster inprocess"
    assert (WARNING in weft_command(*command.split(), check=True).stdout) == warns


@pytest.mark.parametrize("momentum", [0.9, 0])
def test_diloco_collapses_only_with_inner_momentum(momentum, tmp_path):
    command = "run digits-mlp --workers 2 --cluster inprocess --steps 600 --dtype float64 --pattern localsgd"
    options = f"-o outer=diloco -o every=12 -t momentum={momentum}"
    output = weft_command(*command.split(), *options.split(), cwd=tmp_path, check=True).stdout
    assert ("done, but training collapsed" in output) == bool(momentum)
