"""An error in a comparison of batches leaves it unchecked."""

from unittest.mock import Mock

from weft.engine.feed.loading.comparison import BatchComparison
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.feed.shared_batches import digest_of
from weft.verification import Verifier


def test_a_source_that_refuses_another_read_is_not_checked():
    emit = Mock()
    comparison = BatchComparison(Verifier(emit), "training", DatasetState(train=[]))
    assert comparison.accepts([[1]], [2], load=Mock(side_effect=OSError("gone")), is_suspect=False)
    assert emit.call_args.kwargs["outcome"] == "not_checked"


def test_an_unreadable_batch_has_no_digest():
    class Lazy(dict):
        def items(self):
            raise NotImplementedError

    assert digest_of(Lazy(x=1)) == ""
