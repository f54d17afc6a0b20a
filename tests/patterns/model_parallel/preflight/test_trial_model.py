"""The preflight finds the same facts with a few blocks of a model as with all of them."""

import contextlib
import functools
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
import safetensors.torch
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import weft
from weft.driver.request import make_config
from weft.engine.model.deferred_init import DeferredInit, all_tensors
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.errors import Incompatible, MemberFailed
from weft.patterns.model_parallel.pipeline import stage_profiler
from weft.patterns.model_parallel.planning.facts import PipelineFacts, ShardingFacts, TensorFacts
from weft.patterns.model_parallel.preflight import trial_model

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("small_heap"), pytest.mark.usefixtures("split_finely")]

WIDTH = 128
PATTERNS = {
    "sharded": weft.Sharded(),
    "tensor": weft.Tensor(),
    "sequence": weft.Tensor(sequence=True),
    "pipeline": weft.Pipeline(),
}
HALF_RECOMPUTED = {f"half {each.name}": each(recompute=0.5) for each in (weft.Sharded, weft.Tensor, weft.Pipeline)}


class Block(nn.Module):
    def __init__(self, index, recomputes=False):
        super().__init__()
        self.index = index
        self.recomputes = recomputes
        self.norm = nn.LayerNorm(WIDTH)
        self.mlp = nn.Sequential(nn.Linear(WIDTH, 256), nn.Tanh(), nn.Linear(256, WIDTH))
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        self.calls += self.training
        y = self.norm(x)
        return x + (checkpoint(self.mlp, y, use_reentrant=False) if self.recomputes else self.mlp(y))


def stack(make=Block, depth=8):
    return nn.Sequential(*map(make, range(depth)))


class ConditionedBlock(Block):
    def __init__(self, index, shared):
        super().__init__(index)
        self.shared = [shared]  # not registered
        self.repeats = (1, 2 if index == 3 else 1, 1)
        self.activation = torch.tanh if index == 4 else torch.neg

    def forward(self, condition, x):
        self.scale = 0.5
        y = super().forward(x + condition * self.shared[0])
        return self.activation(y).repeat(self.repeats).tanh()[:, :4].clone()


class Conditioned(nn.Module):
    def __init__(self):
        super().__init__()
        self.gain = nn.Parameter(torch.ones(WIDTH))
        self.layers = stack(lambda index: ConditionedBlock(index, self.gain))

    def forward(self, condition):
        x = condition.neg()
        for layer in self.layers:
            x = layer(condition, x) * layer.scale
        return x


MODELS = {
    "conditioned": Conditioned,
    "residual": stack,
    "alternating": lambda: stack(lambda index: Block(index, recomputes=index % 2 == 0)),
    "half frozen": lambda: stack(lambda index: Block(index).requires_grad_(index >= 4)),
    "linear": lambda: stack(lambda index: nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()), depth=10),
    "cloned": lambda: nn.TransformerEncoder(nn.TransformerEncoderLayer(WIDTH, 2, 256, 0.0, batch_first=True), 6),
}


class Deep(weft.Task):
    def __init__(self, name: str = "residual"):
        self.name = name

    def model(self):
        return MODELS[self.name]()

    def data(self):
        rows = list(torch.randn(20, 4, WIDTH))
        return rows[:16], rows[16:]

    def loss(self, model, batch):
        return model(batch).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1, momentum=0.9)


@pytest.fixture
def facts_of(monkeypatch):
    monkeypatch.setattr(stage_profiler, "MAX_PASSES", 2)

    def run(task, pattern="sharded", whole_bytes=600_000):
        monkeypatch.setattr(trial_model, "MAX_WHOLE_BYTES", whole_bytes)
        pattern = (PATTERNS | HALF_RECOMPUTED)[pattern]
        config = make_config(Deep(), pattern, "local", {}, {}, 8, 2, partition="shuffle")
        return preflight(PreflightRequest(task, pattern, config))

    return run


def comparable(value):
    """Drop timings and the state of the machine, and sort lists."""
    if isinstance(value, dict):
        ignored = ("_s", "_seconds", "memory_left", "skipped_blocks", "limits", "first_loss", "initial_values", "key")
        return {key: comparable(item) for key, item in value.items() if not key.endswith(ignored)}
    return sorted(map(comparable, value), key=str) if isinstance(value, list | set) else value


@pytest.mark.parametrize(
    ("name", "pattern", "skipped"),
    [
        *(("residual", pattern, 5) for pattern in PATTERNS),
        *(pytest.param("residual", pattern, 2, marks=pytest.mark.full) for pattern in HALF_RECOMPUTED),
        ("alternating", "tensor", 2),
        ("half frozen", "tensor", 2),
        ("conditioned", "sharded", 3),
        ("conditioned", "pipeline", 3),
        ("linear", "sharded", 7),
        ("cloned", "sharded", 3),
    ],
)
def test_the_facts_equal_those_of_the_full_model(facts_of, name, pattern, skipped):
    full = facts_of(Deep(name), pattern, whole_bytes=1 << 40)
    abridged = facts_of(Deep(name), pattern)
    assert (full.model.build.skipped_blocks, abridged.model.build.skipped_blocks) == (0, skipped)
    assert [(p.name, p.shape) for p in abridged.model.params] == [
        (n, p.shape) for n, p in MODELS[name]().named_parameters()
    ]
    assert comparable(msgspec.to_builtins(abridged)) == comparable(msgspec.to_builtins(full))


GLOBAL_PROMPTS = []
#: The ways in which a block can get its own prompt, other than as an argument.
ROUTES = {
    "object": lambda block, cache: cache.by_name[f"layer{block.index}"],
    "attribute": lambda block, cache: block.prompt,
    "function": lambda block, cache: cache.get(block.index),
    "global": lambda block, cache: GLOBAL_PROMPTS[block.index],
    "parameter": lambda block, cache: cache.parameters[block.index],
}


class PromptedBlock(Block):
    def forward(self, x, cache, route):
        return super().forward(x + ROUTES[route](self, cache))


class Prompted(nn.Module):
    def __init__(self, route):
        super().__init__()
        self.route = route
        self.prompts = nn.ParameterList(torch.randn(WIDTH) for _ in range(6))
        self.layers = stack(PromptedBlock, depth=6)

    def forward(self, x):
        prompts = [prompt.tanh() for prompt in self.prompts]
        cache = SimpleNamespace(parameters=self.prompts)
        if self.route == "object":
            cache.by_name = {f"layer{index}": prompt for index, prompt in enumerate(prompts)}
        elif self.route == "function":
            cache.get = lambda index: prompts[index]
        elif self.route == "global":
            GLOBAL_PROMPTS[:] = prompts
        for layer, prompt in zip(self.layers, prompts):
            if self.route == "attribute":
                layer.prompt = prompt
            x = layer(x, cache, self.route)
        return x


@pytest.mark.full
@pytest.mark.parametrize("route", ROUTES)
def test_skipped_blocks_get_the_tensors_that_they_read_indirectly(facts_of, monkeypatch, route):
    monkeypatch.setitem(MODELS, route, lambda: Prompted(route))
    full = PipelineFacts.of(facts_of(Deep(route), "pipeline", whole_bytes=1 << 40))
    facts = facts_of(Deep(route), "pipeline")
    assert facts.model.build.skipped_blocks == (0 if route in ("global", "parameter") else 3)
    assert (PipelineFacts.of(facts).uses, PipelineFacts.of(facts).invalid) == (full.uses, {})
    for key, last_item in full.flow.live.items():
        assert PipelineFacts.of(facts).flow.live[key] >= last_item


def test_parametrized_blocks_are_skipped_and_their_weights_can_be_inspected():
    class Normalized(Deep):
        def model(self):
            return stack(lambda index: nn.utils.parametrizations.weight_norm(nn.Linear(WIDTH, WIDTH)))

    builder = trial_model.SplitModelBuilder(PATTERNS["sharded"], SimpleNamespace(workers=2))
    builder.is_large = True
    model = builder.build(Normalized())
    builder.shrink(Normalized(), model)
    assert [len(layer.weight) for layer in model] == [WIDTH, WIDTH, 0, 0, 0, 0, 0, WIDTH]


def test_pairs_that_span_blocks_stay_pairs(facts_of):
    facts = facts_of(Deep("linear"), "tensor")
    assert facts.model.build.skipped_blocks == 4
    assert [TensorFacts.of(facts).styles[f"{index}.0"] for index in range(8)] == ["column", "row"] * 4


def test_the_memory_does_not_grow_with_the_depth(facts_of):
    held = set()

    class Deeper(Deep):
        def model(self):
            return stack(depth=50)

        def loss(self, model, batch):
            held.add(sum(p.numel() for p in model.parameters() if p.dim() == 2))
            return super().loss(model, batch)

    facts_of(Deeper())
    assert held == {3 * 2 * 256 * WIDTH}


def test_mistakes_are_still_found(facts_of):
    class Summed(Deep):
        def loss(self, model, batch):
            return model(batch).square().sum()

    class Penalized(Deep):
        def loss(self, model, batch):
            return super().loss(model, batch) + model[4].mlp[0].weight.square().sum()

    class Hooked(Deep):
        def model(self):
            model = stack()
            model[4].mlp[0].weight.register_hook(torch.sign)
            return model

    assert facts_of(Summed()).findings.weighting.kind == "sum"
    assert ShardingFacts.of(facts_of(Penalized())).used_outside == ["4.mlp.0.weight"]
    with pytest.raises(Incompatible, match="gradient hook"):
        facts_of(Hooked())


def test_a_task_that_needs_every_block_gets_the_full_model(facts_of, monkeypatch):
    class Reversed(Deep):
        def loss(self, model, batch):
            return super().loss(model[::-1], batch)

    build = facts_of(Reversed(), "tensor").model.build
    assert build.skipped_blocks == 0
    assert "order" in build.why_not_abridged
    monkeypatch.setattr(trial_model, "memory_left", lambda: 1)
    with pytest.raises(NotImplementedError, match="does not fit in memory"):
        facts_of(Reversed(), "tensor")


def test_weights_from_many_small_tensors_get_no_advice_to_use_safetensors(facts_of, tmp_path):
    path = tmp_path / "rows.safetensors"
    weights = {name: tensor for name, tensor in stack().state_dict().items() if tensor.dim() == 2}
    rows = {f"{name}/{k}": part.clone() for name, tensor in weights.items() for k, part in enumerate(tensor.chunk(16))}
    safetensors.torch.save_file(rows, path)

    class Stacked(Deep):
        def model(self):
            model = stack()
            parts = safetensors.torch.load_file(path)
            state = {name: torch.cat([parts[key] for key in rows if key.startswith(f"{name}/")]) for name in weights}
            model.load_state_dict(state, assign=True, strict=False)
            return model

    why = facts_of(Stacked()).model.build.why_not_deferred
    assert "too small to defer" in why
    assert "safetensors" not in why


def fill_in_threads(model):
    with ThreadPoolExecutor(1) as pool:
        list(pool.map(lambda p: p.data.fill_(0.01), model.parameters()))


@pytest.mark.parametrize(
    ("finish", "reason"),
    [
        (fill_in_threads, "several threads"),
        (lambda model: model[0].mlp[0].weight.detach().numpy(), "real tensor values"),
        (lambda model: None, "large tensors besides"),
    ],
    ids=["threads", "values", "cached mask"],
)
def test_a_model_that_cannot_be_deferred_is_built_and_then_abridged(facts_of, finish, reason):
    mask = functools.cache(lambda: torch.ones(256, 256))

    class Eager(Deep):
        def model(self):
            model = stack()
            mask()
            finish(model)
            return model

    build = facts_of(Eager()).model.build
    assert reason in build.why_not_deferred
    assert f"at {__file__}:" in build.why_not_deferred
    assert build.skipped_blocks == 5
    assert mask().sum() == 256 * 256


def test_a_model_that_can_be_neither_deferred_nor_held_is_rejected(facts_of, monkeypatch):
    monkeypatch.setitem(MODELS, "shared", lambda: stack().share_memory())
    monkeypatch.setattr(trial_model, "memory_left", lambda: 1_000_000)
    with pytest.raises(Incompatible, match="must be built in full"):
        facts_of(Deep("shared"))


def test_weights_that_the_task_caches_in_a_file_have_values(facts_of, monkeypatch, tmp_path):
    def make():
        model = stack()
        if not (tmp_path / "initial.pt").exists():
            torch.save(model.state_dict(), tmp_path / "initial.pt")
        return model

    monkeypatch.setitem(MODELS, "cached", make)
    facts_of(Deep("cached"))
    assert torch.load(tmp_path / "initial.pt")["4.mlp.0.weight"].any()


def load_if_possible(model, weight):
    with contextlib.suppress(Exception):
        weight.copy_(torch.from_numpy(np.ones(weight.shape)))


def divide_in_bfloat16(model, weight):
    torch.set_default_dtype(torch.bfloat16)
    model.register_buffer("table", torch.arange(20_000) / 7)
    torch.set_default_dtype(torch.float32)


def run_batch_norm(model, weight):
    model.append(nn.BatchNorm1d(4))(torch.randn(2, 4, WIDTH))


INITIALIZATIONS = {
    "caught error": load_if_possible,
    "default dtype": divide_in_bfloat16,
    "batch norm": run_batch_norm,
    "list index": lambda model, weight: weight.__setitem__([1, 2], 0.3),
    "copied rows": lambda model, weight: weight.__setitem__([1, -2], weight[[3, 4], :].mean(0)),
    "nested list index": lambda model, weight: weight.mul_(weight[[[1, 2]], :].sum()),
    "new_tensor": lambda model, weight: weight.mul_(weight.new_tensor(2.0)),
    "addresses": lambda model, weight: [p.mul_(2) for p in {p.data_ptr(): p.data for p in model.parameters()}.values()],
    "rates": lambda model, weight: weight.copy_(torch.poisson(weight + 30) + torch.rand(())),
    "autocast": torch.autocast("cpu")(lambda model, weight: weight.copy_(weight @ weight[:WIDTH])),
    "shared storage": lambda model, weight: setattr(model[3].mlp[0].weight, "data", weight),
}


@pytest.mark.parametrize("name", INITIALIZATIONS)
def test_a_large_model_is_deferred_only_if_it_gets_the_same_values(facts_of, monkeypatch, name):
    def make():
        torch.manual_seed(0)
        model = stack(depth=6)
        INITIALIZATIONS[name](model, model[4].mlp[0].weight.data)
        return model

    monkeypatch.setitem(MODELS, name, make)
    is_deferred = not facts_of(Deep(name)).model.build.why_not_deferred
    assert is_deferred == (name in ("batch norm", "list index", "copied rows", "addresses", "rates"))
    if is_deferred:
        with DeferredInit() as deferred:
            model = make()
        deferred.materialize(tensor for _, tensor in all_tensors(model))
        torch.testing.assert_close(model.state_dict(), make().state_dict(), rtol=0, atol=0)


class NeedsPlainParameters(Deep):
    def blocks(self, model):
        return list(model)

    def evaluate(self, model, batch):
        assert type(next(model[0].parameters())) is nn.Parameter
        return {}


class CountsExamples(Deep):
    seen = 0

    def evaluate(self, model, batch):
        self.seen += len(batch)
        return {"seen": (torch.tensor(float(self.seen)), 1)}


@pytest.mark.multiprocess
def test_an_evaluation_that_fails_on_the_split_model_ends_the_run_at_once(tmp_path):
    with pytest.raises(MemberFailed, match="evaluate works on the full model"):
        weft.run(NeedsPlainParameters(), "sharded", workers=2, batch=4, steps=3, save_every=1, run_dir=tmp_path / "run")
    assert not list(tmp_path.rglob("*.safetensors"))


@pytest.mark.multiprocess
def test_the_trial_evaluation_does_not_enter_a_running_metric(tmp_path):
    result = weft.run(CountsExamples(), "tensor", workers=2, batch=4, steps=2, run_dir=tmp_path / "run")
    assert result.metrics["seen"] == 4
