"""Clipping bounds the influence of one example or one client, and a DP-SGD step equals that of Opacus."""

from __future__ import annotations

import copy
from contextlib import nullcontext

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples
from tests.support.reference import Regression
from torch import nn

from weft import Privacy
from weft.engine.optimizers.optimizer_state import options_of
from weft.patterns.federated.client.clipped_gradients import ClippedGradients, fastest_method
from weft.patterns.federated.client.dp_sgd import PrivateTrainer
from weft.patterns.federated.client.upload import UploadChain
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.global_model import GlobalModel
from weft.patterns.federated.rounds import RoundRequest
from weft.privacy.accounting import Mechanism
from weft.privacy.noise import RandomStream

METHODS = ("factored", "vmap", "loop")


def setup(examples=12, seed=0):
    torch.manual_seed(seed)
    layers = nn.Unflatten(1, (1, 6)), nn.Conv1d(1, 3, 3), nn.Linear(4, 4), nn.Flatten(), nn.LayerNorm(12)
    model = nn.Sequential(*layers, nn.Linear(12, 8), nn.Tanh(), nn.Linear(8, 1)).double()
    x, y = torch.randn(examples, 6).double(), torch.randn(examples, 1).double()
    return model, x, y, lambda indices: [x[indices], y[indices]]


def flat(tensors):
    return torch.cat([t.reshape(-1) for t in tensors])


@pytest.mark.parametrize("method", METHODS)
@few_examples
@given(
    examples=st.integers(1, 6),
    clip=st.floats(1e-3, 10),
    outlier=st.sampled_from([0.0, 1.0, -1e4, 1e200, float("inf"), float("nan")]),
    data=st.data(),
)
def test_one_example_changes_the_sum_by_at_most_the_clip(method, examples, clip, outlier, data):
    model, x, y, load = setup(examples)
    odd = data.draw(st.integers(0, examples - 1))
    data.draw(st.sampled_from([x, y]))[odd] = outlier
    gradients, everything = ClippedGradients(Regression(), model, load, clip, method), np.arange(examples)
    change = flat(gradients(everything)) - flat(gradients(np.delete(everything, odd)))
    assert change.norm() <= clip * (1 + 1e-9)


@given(
    clients=st.integers(1, 5),
    clip=st.floats(1e-3, 10),
    scale=st.sampled_from([0.0, 1e-3, 1.0, 1e30, float("inf"), float("nan")]),
    dtype=st.sampled_from([torch.float32, torch.float64]),
)
def test_one_client_changes_the_sum_by_at_most_the_clip(clients, clip, scale, dtype):
    torch.manual_seed(clients)
    updates = [torch.randn(clients, *shape, dtype=dtype) for shape in ((4, 3), (5,), ())]
    updates[0][-1] *= scale

    def total(count):
        trained = ClientUpdates(range(count), [1.0] * count, [u[:count].clone() for u in updates], [7.0] * count)
        sent = UploadChain(Privacy("client", clip=clip), None).send(trained, 0)
        assert {*sent.losses} <= {0.0}
        assert {*sent.weights} <= {1.0}
        return flat(update.double().sum(0) for update in sent.updates)

    assert (total(clients) - total(clients - 1)).norm() <= clip


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.filterwarnings("ignore:Full backward hook is firing")
def test_steps_equal_those_of_opacus_with_the_same_samples_and_noise(method, monkeypatch):
    opacus = pytest.importorskip("opacus")
    model, x, y, load = setup()
    theirs, task, key, steps = opacus.GradSampleModule(copy.deepcopy(model)), Regression(), bytes(32), 3
    params = dict(model.named_parameters())
    optimizer = task.optimizer(params.values())
    PrivateTrainer(
        accumulate=1,
        precision=nullcontext,
        task=task,
        model=model,
        global_model=GlobalModel(params, {}, optimizer),
        optimizer=optimizer,
        load=load,
        batch=6,
        seed=0,
        weigher=None,
        least_examples=1,
        check_writes=lambda: None,
        gradients=ClippedGradients(task, model, load, 0.7, method),
        mechanism_of=lambda client: Mechanism(0.5, 1.3),
        stream=RandomStream(key),
    ).train(0, np.arange(12), RoundRequest(0, steps, options_of(optimizer)))

    stream = RandomStream(key)
    monkeypatch.setattr(
        "opacus.optimizers.optimizer._generate_noise",
        lambda std, reference, **_: std * stream.normal(reference.numel()).view(reference.shape),
    )
    private = opacus.optimizers.DPOptimizer(
        task.optimizer(theirs.parameters()), noise_multiplier=1.3, max_grad_norm=0.7, expected_batch_size=6
    )
    for _ in range(steps):
        sample = stream.poisson_sample(12, 0.5)
        private.zero_grad()
        F.mse_loss(theirs(x[sample]), y[sample]).backward()
        private.step()
    torch.testing.assert_close(flat(model.parameters()), flat(theirs.parameters()), rtol=0, atol=1e-12)


class Tied(nn.Linear):
    def forward(self, x):
        return (super().forward(x) @ self.weight).sum(1, keepdim=True)


class Reuses(nn.Sequential):
    def forward(self, x):
        return self[0](x) + 1e-9 * self.training * self[0].weight.square().sum()


class Branches(nn.Linear):
    def forward(self, x):
        return super().forward(x if x.sum() > 0 else -x)


@pytest.mark.parametrize(
    ("make", "method"),
    [
        (lambda: nn.Sequential(nn.Linear(6, 9), nn.Dropout(), nn.Linear(9, 1)), "factored"),
        (lambda: Tied(6, 2), "factored"),  # a subclass is not factored
        (lambda: Reuses(nn.Linear(6, 1)), "factored"),
        (lambda: nn.Sequential(*[nn.Linear(6, 6)] * 2, nn.Linear(6, 1)), "factored"),
        (
            lambda: nn.Sequential(nn.Unflatten(1, (1, 2, 3)), nn.Conv2d(1, 1, 2, (1, 2), (0, 1), (1, 3)), nn.Flatten()),
            "factored",
        ),
        (lambda: Branches(6, 1), "loop"),
    ],
)
def test_the_preflight_picks_a_method_that_is_right_for_the_model(make, method):
    model, load = make().double(), setup()[3]
    assert fastest_method(Regression(), model, load, 12) == method
    if not any(isinstance(each, nn.Dropout) for each in model.modules()):
        found, expected = (ClippedGradients(Regression(), model, load, 1.0, m)(np.arange(12)) for m in (method, "loop"))
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-13)
