"""How `weft doctor` judges injected faults and its comparisons with plain PyTorch."""

import pytest

from weft.errors import MemberFailed
from weft.tools.doctor.findings import judge_fault, judge_overhead

pytestmark = pytest.mark.ci


@pytest.mark.parametrize(
    ("member", "cause", "page", "is_hang", "status"),
    [
        (1, "OutOfMemoryError: full", "", False, "ok"),
        (0, "OutOfMemoryError: full", "", False, "failed"),
        (1, "DeadlineExceeded: late", "", False, "failed"),
        (1, "DeadlineExceeded: late", "unfinished in NCCL: all_gather #3", True, "ok"),
        (1, "DeadlineExceeded: late", "", True, "warning"),
    ],
)
def test_a_fault_must_be_reported_with_its_cause_and_rank(member, cause, page, is_hang, status):
    assert judge_fault(MemberFailed("", member=member, cause=cause, page=page), 1, is_hang).status == status


def test_both_values_are_shown_and_a_large_overhead_is_a_warning():
    found = judge_overhead("2 workers", 0.105, "DDP", 0.1, is_memory=False)
    assert (found.status, found.detail) == ("ok", "Weft 105.0 ms, DDP 100.0 ms (1.05x); 2 workers")
    assert judge_overhead("2 workers", 1.6e9, "DDP", 1.3e9, is_memory=True).status == "warning"
