"""Under ``tensor`` and with ``experts``, each run compares one split block of each kind with the unsplit block."""

from functools import partial

import pytest
import torch
from tests.support.patterns.experts import Mixture
from tests.support.patterns.joining import events_of
from tests.support.patterns.split import train
from tests.support.reference import Regression
from tests.support.state_equality import assert_same
from torch import nn

import weft
from weft import Mesh, Sharded, Tensor
from weft.patterns.model_parallel.block_check.comparison import BlockCheck
from weft.patterns.model_parallel.layout import DATA, SHARDED
from weft.patterns.model_parallel.mesh_position import MeshPosition

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely", "strict_warnings")]
SIZES = {"vocab_size": 128, "hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 4, "num_key_value_heads": 2}  # fmt: skip


def run(task, pattern, run_dir, workers=2, **settings):
    return weft.run(task, pattern, workers=workers, run_dir=run_dir, **{"steps": 1, "batch": 4} | settings)


def assert_passed(result):
    assert "split_blocks" in result.verified["checked"]
    assert not result.verified["differed"]
    assert not result.verified["not_checked"]


class Mistral(weft.Task):
    """With ``drops_window``, the split model builds its attention mask without the sliding window."""

    length = 24

    def __init__(self, drops_window=False):
        self.drops_window = drops_window

    def config(self, transformers):
        return transformers.MistralConfig(**SIZES, num_hidden_layers=3, sliding_window=4)

    def model(self):
        import transformers

        return transformers.AutoModelForCausalLM.from_config(self.config(transformers))

    def data(self):
        tokens = torch.randint(128, (12, self.length))
        return tokens[4:], tokens[:4]

    def loss(self, model, batch):
        if self.drops_window and torch.distributed.is_initialized():
            model.config.sliding_window = None
        return model(input_ids=batch, labels=batch).loss

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.01)


class Qwen(Mistral):
    """So many tokens and experts that rounding in 16 bits changes the choices of some tokens."""

    length = 128

    def config(self, transformers):
        experts = {"num_experts": 64, "num_experts_per_tok": 2, "moe_intermediate_size": 16, "norm_topk_prob": True}
        return transformers.Qwen3MoeConfig(
            **SIZES, **experts, num_hidden_layers=3, mlp_only_layers=[2], initializer_range=0.2
        )


@pytest.mark.warm("transformers.models.mistral.modeling_mistral")
def test_a_dropped_sliding_window_stops_the_run_although_the_loss_is_close(tmp_path):
    pattern = Tensor(autocast="bf16")
    assert_passed(run(Mistral(), pattern, tmp_path / "right"))
    with pytest.raises(weft.WeftError, match=r"the gradient of model.layers.0.\S+ differs by .* another function"):
        run(Mistral(drops_window=True), pattern, tmp_path / "wrong")
    assert [event.values["check"] for event in events_of(tmp_path / "wrong", "verified")] == ["split_loss"]
    assert not events_of(tmp_path / "wrong", "step")


@pytest.mark.warm("transformers.models.qwen3_moe.modeling_qwen3_moe")
@pytest.mark.parametrize("pattern", [Tensor(autocast="bf16", sequence=True, recompute=True), Sharded(autocast="bf16", experts=2)])  # fmt: skip
def test_rounding_in_front_of_a_router_is_no_alarm(tmp_path, pattern):
    assert_passed(run(Qwen(), pattern, tmp_path))


class DeepSeek(Mistral):
    def config(self, transformers):
        experts = {"n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16, "n_group": 1, "topk_group": 1}  # fmt: skip
        latent = {"q_lora_rank": 16, "kv_lora_rank": 16, "qk_rope_head_dim": 8, "qk_nope_head_dim": 8, "v_head_dim": 8}
        sizes = SIZES | {"num_key_value_heads": 4, "num_hidden_layers": 3, "first_k_dense_replace": 1}
        return transformers.DeepseekV3Config(**sizes, **experts, **latent)


@pytest.mark.warm("transformers.models.deepseek_v3.modeling_deepseek_v3")
def test_latent_attention_between_sparse_layers_takes_the_full_sequence(tmp_path):
    result = run(DeepSeek(), Tensor(sequence=True), tmp_path, check_equivalence=1)
    assert_passed(result)
    assert result.equivalence.startswith("equal")


class Checkpointed(Qwen):
    def __init__(self, is_reentrant):
        super().__init__()
        self.is_reentrant = is_reentrant

    def model(self):
        model = super().model()
        model.gradient_checkpointing_enable({"use_reentrant": self.is_reentrant})
        return model


@pytest.mark.warm("transformers.models.qwen3_moe.modeling_qwen3_moe")
@pytest.mark.parametrize(("is_reentrant", "pattern"), [(True, Sharded(experts=2)), (False, Tensor())])
def test_a_model_with_its_own_checkpoints_is_checked(tmp_path, is_reentrant, pattern):
    assert_passed(run(Checkpointed(is_reentrant), pattern, tmp_path))


class WrongGroup(Mixture):
    """Makes the workers sum the gradients of the experts along ``axis``."""

    def __init__(self, axis):
        super().__init__()
        self.axis = axis

    def model(self):
        right = MeshPosition.replicas_of

        def replicas_of(position, name):
            return position.link_on(self.axis) if ".experts." in name else right(position, name)

        MeshPosition.replicas_of = replicas_of
        return super().model()


@pytest.mark.warm
@pytest.mark.parametrize(
    ("axis", "pattern", "workers"),
    [
        pytest.param(SHARDED, Sharded(experts=2), 2, marks=pytest.mark.ci, id="with other experts"),
        pytest.param(DATA, Sharded(experts=2), 4, id="without the copies"),
        pytest.param(SHARDED, Sharded(experts=2, replicas=2), 4, id="over a group of the right size"),
        pytest.param("tensor", Tensor(), 2, id="tensor"),
    ],
)
def test_a_wrong_gradient_group_stops_the_run(tmp_path, axis, pattern, workers):
    with pytest.raises(weft.WeftError, match=r"the gradient of blocks.0.sparse.experts.\w+ differs"):
        run(WrongGroup(axis), pattern, tmp_path, workers)
    assert not events_of(tmp_path, "step")


class ScaleGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, factor):
        ctx.factor = factor
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return ctx.factor * grad, None


class Block(nn.Module):
    """A pair of layers, whose backward pass is wrong by ``factor`` once the model is split."""

    def __init__(self, is_odd, factor):
        super().__init__()
        self.is_odd = is_odd
        self.factors = {True: factor, False: 1.0}  # not a setting that tells blocks apart
        self.up, self.down = nn.Linear(6, 8), nn.Linear(8, 6)

    def forward(self, x):
        factor = self.factors[self.is_odd and torch.distributed.is_initialized()]
        return x.add_(self.down(self.up(ScaleGradient.apply(x, factor)).tanh()))


class Alternating(Regression):
    """Only the second kind of block is wrong. All blocks change their inputs in place."""

    def __init__(self, factor=1.0):
        super().__init__()
        self.factor = factor

    def model(self):
        return nn.Sequential(nn.Linear(6, 6), *(Block(k % 2 == 1, self.factor) for k in range(4)), nn.Linear(6, 1))


@pytest.mark.warm
def test_each_kind_of_block_is_compared(tmp_path):
    assert_passed(run(Alternating(), Mesh(tensor=2, data=2), tmp_path / "right", workers=4))
    with pytest.raises(weft.WeftError, match="the gradient of argument 0 of 2 differs"):
        run(Alternating(factor=10.0), Tensor(), tmp_path / "wrong")


@pytest.mark.warm
@pytest.mark.warns("another function")
def test_a_small_difference_is_a_warning(tmp_path):
    assert list(run(Alternating(factor=1.1), Tensor(), tmp_path).verified["differed"]) == ["split_blocks"]


class Counting(Mixture):
    """Has state that a further pass would change, and writes each call of a block to ``log``."""

    calls = 0

    def __init__(self, log, is_checked):
        super().__init__()
        self.log = log
        self.is_checked = is_checked

    def model(self):
        if not self.is_checked:
            BlockCheck.verify = lambda *args: None
        model = super().model()
        for number, block in enumerate(model.blocks):
            block.norm.register_forward_hook(partial(self.watch, number))
        return model

    def watch(self, number, module, args, output):
        self.note(f"forward-{number}")
        if output.requires_grad and torch.distributed.is_initialized():
            output.register_hook(lambda gradient: self.note(f"backward-{number}"))

    def note(self, call):
        if torch.distributed.is_initialized() and torch.distributed.get_rank() == 1:
            with open(self.log, "a") as file:
                print(call, file=file)

    def loss(self, model, batch):
        self.calls += 1
        return (1 + self.calls / 10 + torch.rand(()).item()) * super().loss(model, batch)


@pytest.mark.warm
def test_the_check_costs_one_block_of_each_kind_and_leaves_no_trace(tmp_path):
    logs = [tmp_path / "without", tmp_path / "with"]
    tasks = [Counting(str(log), is_checked) for log, is_checked in zip(logs, (False, True), strict=True)]
    without, checked = (train(tmp_path / str(k), task, Sharded(experts=2), 2) for k, task in enumerate(tasks))
    assert_same(checked, without)
    usual_calls, calls = (log.read_text().split() for log in logs)
    assert sorted(calls) == sorted([*usual_calls, "forward-0", "backward-0"])
