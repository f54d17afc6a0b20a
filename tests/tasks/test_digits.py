from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits

from weft.tasks.digits import Digits, DigitsMLP, read_digits, split

# -- data


def test_reads_what_scikit_learn_reads() -> None:
    x, y = read_digits()
    truth = load_digits()
    assert (x.dtype, y.dtype, x.shape) == (torch.float32, torch.int64, (1797, 1, 8, 8))
    assert torch.equal(x[:, 0], torch.tensor(truth.images / 16, dtype=torch.float32))
    assert y.tolist() == truth.target.tolist()
    assert (float(x.min()), float(x.max())) == (0, 1)


def test_every_fifth_of_each_label_is_held_out() -> None:
    x, y = read_digits()
    train, test = split(x, y)
    sides: tuple[list[int], list[int]] = ([], [])
    seen = dict.fromkeys(range(10), 0)
    for index, label in enumerate(y.tolist()):
        seen[label] += 1
        sides[seen[label] % 5 == 0].append(index)
    for dataset, indices in zip((train, test), sides, strict=True):
        assert torch.equal(dataset.tensors[0], x[indices])
        assert torch.equal(dataset.tensors[1], y[indices])
    assert (len(train), len(test)) == (1442, 355)


# -- models


@pytest.mark.parametrize(
    ("task", "num_parameters"),
    [
        (Digits(), 16 * 10 + 32 * 145 + 10 * 129),
        (Digits(width=3), 3 * 10 + 6 * 28 + 10 * 25),
        (DigitsMLP(), 64 * 65 + 64 * 65 + 10 * 65),
        (DigitsMLP(hidden=5), 5 * 65 + 5 * 6 + 10 * 6),
    ],
    ids=str,
)
def test_number_of_parameters(task: Digits, num_parameters: int) -> None:
    assert sum(p.numel() for p in task.model().parameters()) == num_parameters


def test_evaluation_adds_up_over_shards() -> None:
    task = Digits()
    torch.manual_seed(0)
    model = task.model()
    x, y = task.data()[1].tensors
    with torch.no_grad():
        logits = model(x)
        parts = [task.evaluate(model, (x[at], y[at])) for at in (slice(0, 50), slice(50, 353), slice(353, None))]
    for name, truth in {
        "loss": float(-F.log_softmax(logits, 1)[torch.arange(len(y)), y].mean()),
        "accuracy": sum(int(row.argmax()) == label for row, label in zip(logits, y.tolist(), strict=True)) / len(y),
    }.items():
        total, count = (sum(float(part[name][k]) for part in parts) for k in (0, 1))
        assert count == len(y)
        assert total / count == pytest.approx(truth, rel=1e-5)


@pytest.mark.full
@pytest.mark.parametrize("make", [Digits, DigitsMLP])
@pytest.mark.usefixtures("one_thread")
def test_reaches_97_percent_accuracy_after_the_default_epochs(make: type[Digits]) -> None:
    task = make()
    train, test = task.data()
    x, y = train.tensors
    torch.manual_seed(0)
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    assert task.defaults.epochs is not None
    for _ in range(int(task.defaults.epochs)):
        for index in torch.randperm(len(x)).split(task.defaults.batch):
            optimizer.zero_grad()
            task.loss(model, (x[index], y[index])).backward()
            optimizer.step()
    with torch.no_grad():
        right, count = task.evaluate(model, test.tensors)["accuracy"]
    assert right / count >= 0.97
