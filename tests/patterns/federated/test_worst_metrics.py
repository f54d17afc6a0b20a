"""The output says which clients the "worst_" metrics average."""

import pytest
from tests.support.command_line import weft_command

from weft.patterns.federated.worst_clients import describe_worst


@pytest.mark.parametrize(
    ("goals", "ending"),
    [
        ({"f1": "max", "loss": "min"}, "highest loss."),
        ({"count": "", "f1": "max"}, "lowest f1."),
        ({"error": "min"}, "highest error."),
    ],
)
def test_the_label_names_the_ranking_metric(goals, ending):
    assert describe_worst(goals).endswith(ending)


@pytest.mark.full
def test_the_plan_the_summary_and_the_report_have_the_label(tmp_path):
    label = "clients with the highest loss"
    command = "run digits-mlp --cluster inprocess --pattern federated -o rounds=1 --run-dir run"
    output = " ".join(weft_command(*command.split(), cwd=tmp_path, check=True).stdout.split())
    before, _, summary = output.partition("done ·")
    assert label in before
    assert label in summary
    weft_command("report", "run", cwd=tmp_path, check=True)
    assert (tmp_path / "run" / "report.html").read_text().count(label) == 3  # the facts, the curves and the plan
