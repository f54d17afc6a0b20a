import pytest

from weft.errors import ConfigError
from weft.scripts.metrics import OutputMatcher, main_metric, parse_metric


@pytest.mark.parametrize(
    ("names", "chosen"),
    [
        ("loss grad_norm eval_loss eval_runtime train_loss epoch", "eval_loss"),
        ("train_acc val_loss val/acc1 test_acc", "val/acc1"),
        ("train_loss loss learning_rate", "loss"),
        ("val_loss_step val_loss_epoch", "val_loss_epoch"),
        ("train_loss test_loss", "test_loss"),
        ("epoch lr accumulated", ""),
    ],
)
def test_the_main_metric(names, chosen):
    assert main_metric(names.split()) == chosen


@pytest.mark.parametrize(
    ("text", "direction"), [("val_loss", "min"), ("F1=x=(.)", "max"), ("score", ""), ("acc:min", "min")]
)
def test_the_direction(text, direction):
    assert parse_metric(text).direction == direction


@pytest.mark.parametrize("text", ["", "=(.)", "loss:up", "loss=", "loss=(", "loss ([0-9]+)"])
def test_an_invalid_metric(text):
    with pytest.raises(ConfigError, match="--metric"):
        parse_metric(text)


def test_output_is_matched_by_line_however_it_is_written():
    found = []
    matcher = OutputMatcher([parse_metric(r"loss=loss (\S+)"), parse_metric(r"acc=acc (\S+)")], found.append)
    for text in ("lo", "ss 1e-", "3, acc \x1b[1m93.5%\x1b[0m", "\n", "\rloss 2.\rloss pending\n", "loss 7"):
        matcher.write(text)
    assert found == [{"loss": 1e-3, "acc": 93.5}, {"loss": 2.0}]
