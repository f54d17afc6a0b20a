"""Recipes that break FSDP's own assumptions train under ``sharded`` as in one process."""

import contextlib
import json
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from tests.support.machines.between_hosts import as_between_hosts
from tests.support.preflight import facts_of
from tests.support.reference import Regression, distance, train_reference
from torch import nn
from torch.utils.checkpoint import checkpoint

import weft
from weft import Mesh, Sharded
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.planning.facts import ShardingFacts
from weft.testing import kill

pytestmark = pytest.mark.usefixtures("split_finely")

WIDTH = 12
JOB = {"steps": 12, "batch": 7}


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)

    def forward(self, x):
        return x + self.down(self.up(x).tanh())


def run_all(blocks, x):
    for block in blocks:
        x = block(x)
    return x


class Net(nn.Module):
    def __init__(self, block=Block):
        super().__init__()
        self.first = nn.Linear(6, WIDTH)
        self.layers = nn.ModuleList(block() for _ in range(3))
        self.tower = nn.ModuleList(block() for _ in range(2))
        self.head = nn.Linear(WIDTH, 1)
        self.scale = nn.Parameter(torch.tensor(0.5))
        self.tower_scale = nn.Parameter(torch.tensor(0.5))

    def forward(self, x, has_image=None):
        x = self.first(x)
        if has_image is not None and has_image.any():
            features = self.tower_scale * run_all(self.tower, x[has_image])
            x = x.index_put((has_image,), features, accumulate=True)
        return self.scale * self.head(run_all(self.layers, x))


class Recipe(Regression):
    def model(self):
        return Net()

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=0.01, eps=1e-3, weight_decay=0.5)  # it tells zeros from no gradient


class Tower(Recipe):
    """About one example in eight has an image, so some steps have none."""

    def loss(self, model, batch):
        x, y = batch
        return F.mse_loss(model(x, x[:, 2] > 1.15), y)


class FrozenStem(Tower):
    """The input of the first layer needs a gradient only where the tower has run."""

    def model(self):
        model = Net()
        model.first.requires_grad_(False)
        return model


class Reentrant(Tower):
    def model(self):
        class Checkpointed(Block):
            def __call__(self, x):
                return checkpoint(super().__call__, x, use_reentrant=True)

        return Net(Checkpointed)


class UnusedOutput(Recipe):
    """All workers run the tower, but only some of them use its result."""

    def loss(self, model, batch):
        x, y = batch
        features = run_all(model.tower, model.first(x))
        is_chosen = x[:, 2] > 1.15
        penalty = features[is_chosen].square().sum() if is_chosen.any() else 0
        return F.mse_loss(model(x), y) + 0.1 * penalty / len(x)


class UnusedCheckpoint(UnusedOutput):
    model = Reentrant.model


class Generates(Recipe):
    """Each example takes its own number of passes without gradients. The model itself is never called."""

    def loss(self, model, batch):
        x, y = batch
        with torch.inference_mode():
            rows = []
            for row in model.first(x):
                for _ in range(int(row[0].abs() * 4)):
                    row = run_all(model.layers, row).tanh()
                rows.append(row)
        hidden = run_all(model.layers, model.first(x) + torch.stack(rows))
        return F.mse_loss(F.linear(hidden, model.head.weight), y)


class Penalty(Recipe):
    def loss(self, model, batch):
        return super().loss(model, batch) + 0.1 * sum(block.up.weight.square().sum() for block in model.layers)


class UnforeseenPenalty(Recipe):
    """The preflight's examples do not reach the penalty."""

    def loss(self, model, batch):
        x, _ = batch
        loss = super().loss(model, batch)
        if count := int((x[:, 2] > 1.7).sum()):
            weights = [model.layers[1].up.weight, model.tower[0].down.weight]
            loss = loss + count / len(x) * sum(weight.square().sum() for weight in weights)
        return loss


class KeepsParameters(Recipe):
    """The loss reaches the parameters through the list that the optimizer has received."""

    def optimizer(self, params):
        self.kept = list(params)
        return super().optimizer(params)

    def loss(self, model, batch):
        kept = getattr(self, "kept", [])
        for p in kept[:4]:
            p.requires_grad_(False)
        loss = super().loss(model, batch)
        for p in kept[:4]:
            p.requires_grad_(True)
        return loss + 0.1 * sum(p.square().sum() for p in kept[2:6])


class ChangesViews(Recipe):
    def model(self):
        class Viewed(Block):
            def forward(self, x):
                return super().forward(x.mul_(0.5)).view(-1, WIDTH)

        return Net(Viewed)

    def loss(self, model, batch):
        x, y = batch
        features = model.first(x)
        hidden = run_all(model.layers, features)
        return F.mse_loss(model.head(hidden + features), y)  # the first block has changed the features


class ChangesViewsLater(Tower):
    """Only the tower returns views, and the preflight's examples do not reach it."""

    def model(self):
        model = Net()
        model.tower = ChangesViews().model().tower
        return model

    def loss(self, model, batch):
        x, y = batch
        return F.mse_loss(model(x, x[:, 2] > 1.7), y)


class StoresLoss(Recipe):
    def model(self):
        class Storing(Block):
            def forward(self, x):
                x = super().forward(x)
                self.penalty = self.up(x).square().mean(1)
                return x

        return Net(Storing)

    def loss(self, model, batch):
        return super().loss(model, batch) + 0.1 * model.layers[2].penalty.mean()


class StoresLossForSome(StoresLoss):
    """Only some workers use the stored losses, and the last block's output is never used."""

    def loss(self, model, batch):
        x, y = batch
        hidden = run_all(model.layers[:2], model.first(x))
        model.layers[2](hidden)
        rows = x[:, 2] > 1.2
        penalties = sum(layer.penalty[rows].sum() for layer in model.layers) if rows.any() else 0.0
        return F.mse_loss(model.head(hidden), y) + 0.1 * penalties / len(x)


class ReturnsObject(Recipe):
    def model(self):
        class Wrapping(Block):
            def forward(self, x):
                return SimpleNamespace(hidden=super().forward(x.hidden))

        return Net(Wrapping)

    def loss(self, model, batch):
        x, y = batch
        return F.mse_loss(model.head(run_all(model.layers, SimpleNamespace(hidden=model.first(x))).hidden), y)


class KeepsView(Recipe):
    def model(self):
        class Keeping(Block):
            def forward(self, x):
                self.row = self.up.weight[0]
                return super().forward(x)

        return Net(Keeping)

    def loss(self, model, batch):
        return super().loss(model, batch) + 0.1 * model.layers[1].row.sum()


class SharesWithRoot(Recipe):
    def model(self):
        model = Net()
        model.first.bias = model.layers[1].down.bias
        return model

    def blocks(self, model):
        return list(model.layers)


class Contrastive(Tower):
    """A worker that is in the tower, or in its backward pass, must not miss the other one's ``weft.gather``."""

    def loss(self, model, batch):
        x, y = batch
        outputs = weft.gather(model(x, x[:, 2] > 1.15))
        return F.mse_loss(outputs - outputs.mean(), weft.gather(y))


class Freezes(Recipe):
    def loss(self, model, batch):
        model.layers[1].up.requires_grad_(False)
        return super().loss(model, batch)


class SparseTable(Recipe):
    """Adam steps a row even if its gradient is zero."""

    def model(self):
        model = Net()
        model.layers[0].table = nn.Embedding(40, 6, sparse=True)
        return model

    def loss(self, model, batch):
        x, y = batch
        rows = (x[:, 0].sigmoid() * 40).long()
        return F.mse_loss(model(x + model.layers[0].table(rows)), y)

    def optimizer(self, params):
        tables = [p for p in params if p.shape == (40, 6)]
        others = [p for p in params if p.shape != (40, 6)]
        return [torch.optim.SparseAdam(tables, lr=0.01), super().optimizer(others)]

    def schedule(self, optimizer, total_steps):
        return None


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("pattern", "workers"), [(Sharded(accumulate=2, clip_norm=0.5), 3), (Sharded(replicas=2), 4)], ids=["3", "2x2"]
)
def test_sparse_gradients_equal_those_of_one_process(tmp_path, pattern, workers):
    job = {"batch": 7, "steps": 33, "dtype": "float64"}  # the first epoch ends with a single example
    faults = {"faults": [kill(rank=1, step=9)], "save_every": 4, "restarts": 1}
    weft.run(SparseTable(), pattern, workers=workers, **job, **faults, run_dir=tmp_path / "run")
    weft.run(SparseTable(), weft.AllReduce(clip_norm=pattern.clip_norm), workers=1, **job, run_dir=tmp_path / "one")
    assert distance(final_parameters(tmp_path / "run"), final_parameters(tmp_path / "one")) <= 1e-9


@pytest.mark.multiprocess
def test_sharded_islands_equal_unsharded_ones(tmp_path):
    for name, within in [("run", Sharded()), ("whole", weft.AllReduce())]:
        pattern = weft.LocalSGD(every=2, island=2, within=within)
        weft.run(Tower(), pattern, workers=4, batch=8, steps=6, dtype="float64", run_dir=tmp_path / name)
    assert distance(final_parameters(tmp_path / "run"), final_parameters(tmp_path / "whole")) <= 1e-9


def case(task, pattern=None, workers=2, tier="full", hosts=False, variant=""):
    name = "-".join(filter(None, [task.__name__, variant]))
    return pytest.param(task, pattern or Sharded(), workers, hosts, id=name, marks=getattr(pytest.mark, tier))


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("task", "pattern", "workers", "hosts"),
    [
        case(Tower, tier="ci"),
        case(Tower, Sharded(accumulate=2, recompute=True, clip_norm=0.5), 3, variant="accumulate"),
        case(Tower, Sharded(reshard=False), 3, variant="no_reshard"),
        case(Tower, Sharded(replicas=2), 4, variant="replicas"),
        case(Tower, Mesh(sharded=2, tensor=2), 4, variant="tensor"),
        case(Tower, hosts=True, variant="hosts"),
        case(FrozenStem),
        case(Reentrant),
        case(UnusedOutput),
        case(UnusedCheckpoint),
        case(Generates, tier="ci"),
        case(Generates, Sharded(reshard=False), hosts=True, variant="hosts"),
        case(Penalty),
        case(UnforeseenPenalty),
        case(KeepsParameters),
        case(ChangesViews),
        case(ChangesViewsLater),
        case(StoresLoss),
        case(StoresLossForSome),
        case(StoresLossForSome, Sharded(accumulate=2), 3, hosts=True, variant="hosts"),
        case(ReturnsObject),
        case(KeepsView),
        case(SharesWithRoot),
        case(Contrastive, Sharded(replicas=2), 4),
        case(Freezes),
    ],
)
def test_a_recipe_equals_a_plain_loop(tmp_path, capfd, task, pattern, workers, hosts):
    with as_between_hosts() if hosts else contextlib.nullcontext():
        weft.run(task(), pattern, workers=workers, **JOB, dtype="float64", eval_every=5, restarts=0, run_dir=tmp_path)
    expected = train_reference(task(), **JOB, clip=pattern.clip_norm)
    assert distance(final_parameters(tmp_path), expected) <= 1e-9
    assert "returned a view" not in "".join(capfd.readouterr())


class ChangesLater(Recipe):
    """Its blocks run in the preflight, but break FSDP's assumptions only for later examples."""

    def __init__(self, change, is_middle_a_block=True):
        super().__init__()
        self.change = change
        self.is_middle_a_block = is_middle_a_block

    def model(self):
        class Changing(Block):
            def forward(self, x, change=None):
                x = super().forward(x.mul_(0.5) if change == "input" else x)
                self.penalty = self.up(x).square().mean() if change == "stored" else 0.0
                self.row = self.up.weight[0]
                return x.view(-1, WIDTH) if change == "view" else x

        return Net(Changing)

    def blocks(self, model):
        return list(model.layers if self.is_middle_a_block else model.layers[::2])

    def loss(self, model, batch):
        x, y = batch
        first, middle, last = model.layers
        change = self.change if (x[:, 2] > 1.7).any() else None
        hidden = middle(first(model.first(x)), change)
        if change == "view":
            hidden.mul_(0.5)
        if change == "row":
            hidden = hidden @ middle.row.expand(WIDTH, WIDTH)
        return F.mse_loss(model.head(last(hidden)), y) + middle.penalty


@pytest.mark.multiprocess
@pytest.mark.parametrize("change", ["view", "stored"])
def test_the_backward_pass_may_enter_a_block_elsewhere_after_the_preflight(tmp_path, change):
    weft.run(ChangesLater(change), "sharded", workers=2, **JOB, dtype="float64", restarts=0, run_dir=tmp_path / "one")
    weft.run(ChangesLater(change), "allreduce", workers=2, **JOB, dtype="float64", run_dir=tmp_path / "other")
    assert distance(final_parameters(tmp_path / "one"), final_parameters(tmp_path / "other")) <= 1e-9


@pytest.mark.multiprocess
@pytest.mark.parametrize("change", ["input", "row"])
def test_a_block_that_changes_after_the_preflight_gets_remedies_that_work(tmp_path, change):
    def train(task, pattern, name):
        weft.run(task, pattern, workers=2, **JOB, dtype="float64", restarts=0, run_dir=tmp_path / name)
        return final_parameters(tmp_path / name)

    with pytest.raises(weft.errors.WeftError, match=r"in the preflight.*blocks\(model\)") as caught:
        train(ChangesLater(change), Sharded(), "failed")
    expected = train(ChangesLater(change), "allreduce", "unsharded")
    assert distance(train(ChangesLater(change, is_middle_a_block=False), Sharded(), "blocks"), expected) <= 1e-9
    if "reshard=false" in str(caught.value):
        assert distance(train(ChangesLater(change), Sharded(reshard=False), "reshard"), expected) <= 1e-9


@pytest.mark.multiprocess
def test_the_bits_do_not_depend_on_what_the_workers_have_planned(tmp_path):
    """A restart forgets the plan and the order of prefetching. The sums of three workers depend on their grouping."""
    job = JOB | {"pattern": Sharded(accumulate=2), "workers": 3, "save_every": 1, "restarts": 2}
    with as_between_hosts():
        weft.run(Tower(), **job, run_dir=tmp_path / "whole")
        weft.run(Tower(), **job, faults=[kill(rank=1, step=4), kill(rank=0, step=8)], run_dir=tmp_path / "killed")
    assert distance(final_parameters(tmp_path / "killed"), final_parameters(tmp_path / "whole")) == 0


class MixedDtypes(Tower):
    def model(self):
        class Routed(Block):
            def __init__(self):
                super().__init__()
                self.gate = nn.Parameter(torch.ones(WIDTH, dtype=torch.float64))

            def forward(self, x):
                return (super().forward(x) * self.gate).to(x.dtype)

        return Net(Routed)


@pytest.mark.multiprocess
def test_a_block_may_train_parameters_of_several_dtypes(tmp_path):
    for pattern in ("allreduce", "sharded"):
        weft.run(MixedDtypes(), pattern, workers=2, **JOB, run_dir=tmp_path / pattern)
    actual = final_parameters(tmp_path / "sharded")
    assert {p.dtype for p in actual.values()} == {torch.float32, torch.float64}
    assert distance(actual, final_parameters(tmp_path / "allreduce")) < 1e-6


@pytest.mark.parametrize(
    ("task", "used_outside", "changed_in_place"),
    [
        (Recipe, [], []),
        (Generates, [], []),
        (UnforeseenPenalty, [], []),
        (Penalty, [f"layers.{k}.up.weight" for k in range(3)], []),
        (SharesWithRoot, ["first.bias"], []),
        (ChangesViews, [], ["layers.0", "layers.1", "layers.2"]),
        (StoresLoss, [], []),
        (KeepsView, ["layers.1.up.weight"], []),
    ],
)
def test_only_what_the_loss_needs_leaves_its_block(task, used_outside, changed_in_place):
    sharding = ShardingFacts.of(facts_of(task(), Sharded(), batch=JOB["batch"]))
    assert (sharding.used_outside, sharding.changed_in_place) == (used_outside, changed_in_place)


class WideBlock(Block):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(WIDTH, 1024)
        self.down = nn.Linear(1024, WIDTH)


class WidePenalty(Penalty):
    def model(self):
        model = Net(WideBlock)
        del model.tower
        return model


@pytest.mark.multiprocess
def test_the_plan_counts_the_parameters_that_are_used_outside_their_block(tmp_path):
    weft.run(WidePenalty(), "sharded", workers=2, **JOB, link="shm", save_every=0, run_dir=tmp_path)
    plan = json.loads((tmp_path / "plan.json").read_text())
    up_bytes = 4 * WIDTH * 1024
    other_bytes = up_bytes + 4 * (1024 + WIDTH)

    # Each worker sends half of each gather and reduction. Only the parameters that stay in a block are gathered twice.
    planned = sum(link["bytes_per_step"] for link in plan["links"])
    assert planned == pytest.approx(3 * (2 * up_bytes + 3 * other_bytes) / 2, rel=0.01)
    ticks = [e.values for e in read_events(tmp_path / "events.jsonl") if e.kind == "ticks" and e.member == 0]
    assert ticks[0]["bytes_sent"] == pytest.approx(planned, rel=0.01)

    # The parameters and gradients of the root and of one block, and a buffer of the root's size.
    assert plan["members"][0]["memory"]["gathered"] == pytest.approx(3 * 3 * up_bytes + 2 * other_bytes, rel=0.01)


class Backbone(weft.Task):
    """Pools the hidden states of a bare transformers model, whose KV cache also carries gradients between two calls."""

    def model(self):
        import transformers

        sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 3, "num_attention_heads": 2}
        return transformers.LlamaModel(transformers.LlamaConfig(vocab_size=32, **sizes))

    def data(self):
        tokens = torch.randint(32, (40, 8))
        return tokens[8:], tokens[:8]

    def loss(self, model, batch):
        cache = model(batch[:, :4], use_cache=True).past_key_values
        hidden_states = model(batch[:, 4:], cache=cache, output_hidden_states=True).hidden_states
        return (hidden_states[1] * hidden_states[-1] - 1).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)


@pytest.mark.multiprocess
def test_a_sharded_transformers_model_returns_hidden_states_and_a_differentiable_cache(tmp_path):
    pytest.importorskip("transformers")
    weft.run(Backbone(), "sharded", workers=2, **JOB, dtype="float64", restarts=0, run_dir=tmp_path)
    assert distance(final_parameters(tmp_path), train_reference(Backbone(), **JOB)) <= 1e-6  # it normalizes in float32
