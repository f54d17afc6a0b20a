"""The list of models. Each is a task without data, which computes its inputs and targets from the examples' IDs."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from pathlib import Path

import safetensors.torch
import torch
import torch.nn.functional as F
from tests.generated.entries import Entry
from tests.support.models.awkward_objects import awkward_attributes
from torch import Tensor, nn
from torch.utils.data import DataLoader, Sampler, default_collate

import weft

STEPS = 12  # the length of every run
IDS = 3072  # all examples have smaller IDs
WIDTH = 12  # two and three workers divide it
DEPTH = 4
VOCABULARY = 18
LENGTH = 3
SCALES = {torch.float32: 1.0, torch.bfloat16: 0.5, torch.float16: 0.25}  # reveal the dtype of a result


def tokens_of(ids: Tensor) -> Tensor:
    """Return the digits of each ID, so that no two examples have the same input."""
    return torch.stack([ids // VOCABULARY**place % VOCABULARY for place in range(LENGTH)], dim=1)


def initialized(model: nn.Module, seed: int = 0) -> nn.Module:
    """Give ``model`` float64 weights that do not depend on how Weft seeds the global generators."""
    generator = torch.Generator().manual_seed(seed)
    model.double()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(0.3 * torch.randn(parameter.shape, generator=generator, dtype=torch.float64))
    return model.train()


class Block(nn.Module):
    hidden = 2 * WIDTH

    def __init__(self) -> None:
        super().__init__()
        self.up = nn.Linear(WIDTH, self.hidden)
        self.down = nn.Linear(self.hidden, WIDTH)

    def branch(self, x: Tensor) -> Tensor:
        return self.down(self.up(x).tanh())

    def forward(self, x: Tensor) -> Tensor:
        return x + 0.5 * self.branch(x)


class Net(nn.Module):
    def __init__(self, block: type[Block] = Block) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.layers = nn.ModuleList(block() for _ in range(DEPTH))
        self.head = nn.Linear(WIDTH, VOCABULARY, bias=False)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens)
        for layer in self.layers:
            x = layer(x)
        return self.head(x)


class Plain(weft.Task):
    """The base of all models. A history may change ``lr`` and ``temperature`` when it resumes the run."""

    def __init__(
        self,
        folder: str,
        chain: str = "",
        momentum: float = 0.9,
        lr: float = 0.05,
        temperature: float = 1.0,
        adam: bool = False,
        momentum_dtype: str = "",
    ) -> None:
        self.folder = folder
        self.chain = chain
        self.momentum = momentum
        self.lr = lr
        self.temperature = temperature
        self.adam = adam
        self.momentum_dtype = momentum_dtype

    def build(self) -> nn.Module:
        return Net()

    def model(self) -> nn.Module:
        return initialized(self.build())

    def logits(self, model: nn.Module, tokens: Tensor) -> Tensor:
        return model(tokens)

    def loss(self, model, batch):
        tokens = tokens_of(batch["id"])
        return F.cross_entropy(self.logits(model, tokens).flatten(0, 1), tokens.roll(1, dims=1).flatten())

    def optimizer(self, params):
        if self.adam:  # with a small eps, it would ignore a gradient's scale and amplify its rounding errors
            return torch.optim.AdamW(params, lr=self.lr / 5, eps=0.01, weight_decay=0.1)
        optimizer = torch.optim.SGD(params, lr=self.lr, momentum=self.momentum)
        for p in optimizer.param_groups[0]["params"] if self.momentum_dtype else ():
            optimizer.state[p]["momentum_buffer"] = torch.zeros_like(p, dtype=getattr(torch, self.momentum_dtype))
        return optimizer

    def schedule(self, optimizer, total_steps):
        # It does not depend on the length, so an extended run equals an undisturbed one.
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)

    def plain_schedule(self, optimizer):
        """Return the scheduler that the plain loop steps after every update."""
        return self.schedule(optimizer, STEPS)

    def catch_up(self, model: nn.Module) -> None:
        """Set what ``after_update`` has set so far. Only the plain loop calls this, after it has rebuilt the task."""

    def reload(self, run_dir: Path) -> nn.Module:
        """Export the run, and load the export as its user would."""
        model = initialized(self.model(), seed=99)
        safetensors.torch.load_model(model, weft.export(run_dir).path)
        return model


class WideBlock(Block):
    hidden = 8 * WIDTH


class Uninspectable(Plain):
    def model(self) -> nn.Module:
        vars(self).update(awkward_attributes())
        return super().model()


class Wide(Plain):
    """Has matrices that are large enough for a codec."""

    def build(self) -> nn.Module:
        return Net(WideBlock)


class Disordered(Plain):
    """Fills several buckets, registers its embedding last, and then a layer that it never uses."""

    def build(self) -> nn.Module:
        model = Net(type("BucketBlock", (Block,), {"hidden": 2048}))
        model._modules["embedding"] = model._modules.pop("embedding")
        model.pooler = nn.Linear(WIDTH, WIDTH)
        return model

    def loss(self, model, batch):
        return 1e-3 * super().loss(model, batch)  # or such wide blocks would amplify rounding errors


class Settling(Wide):
    """Ends near the same weights if parts of its gradients arrive late, as they do with error feedback.

    Its learning rate is constant, and too small to change the gradients. Those almost vanish after five steps, so a
    codec has seven more to send its residual. It has no momentum, because sparsifiers discard part of that by design.
    """

    def loss(self, model, batch):
        return super().loss(model, batch) * (1.0 if self.progress.step < 5 else 1e-3)

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=1e-5)

    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1.0)


class SinglePrecision(Plain):
    """Scales its logits by their dtype, so that a missing autocast causes much more than a rounding error."""

    def model(self):
        return super().model().float()

    def logits(self, model, tokens):
        logits = model(tokens)
        return logits.float() * SCALES[logits.dtype]

    def reload(self, run_dir):
        return super().reload(run_dir).float()


class ExpertsBlock(nn.Module):
    """Two experts, which both get every token. Their results are scaled by their dtype, like the logits above."""

    is_grouped = True

    def __init__(self) -> None:
        super().__init__()
        self.experts = nn.Parameter(torch.empty(2, WIDTH, WIDTH))

    def forward(self, x: Tensor) -> Tensor:
        rows = x.flatten(0, 1)
        if self.is_grouped:
            ends = len(rows) * torch.tensor([1, 2], dtype=torch.int32, device=x.device)
            outputs = torch._grouped_mm(rows.repeat(2, 1), self.experts, offs=ends)
        else:
            outputs = rows @ self.experts
        return x + SCALES[outputs.dtype] * outputs.float().tanh().reshape(2, *x.shape).mean(0)


class WithExperts(SinglePrecision):
    """The plain loop uses ordinary matrix products, which torch's own autocast covers."""

    def build(self):
        return Net(ExpertsBlock)

    def catch_up(self, model):
        for layer in model.layers:
            layer.is_grouped = False


class SpectralBlock(Block):
    """Filters its input with complex weights, like a layer of a Fourier neural operator."""

    def __init__(self) -> None:
        super().__init__()
        self.filter = nn.Parameter(torch.empty(WIDTH // 2 + 1, dtype=torch.complex128))

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(torch.fft.irfft(torch.fft.rfft(x) * (1 + 1j * self.filter)))


class Spectral(Plain):
    def build(self):
        return Net(SpectralBlock)

    def reload(self, run_dir):
        model = initialized(self.model(), seed=99)
        model.load_state_dict(torch.load(weft.export(run_dir, "torch").path))  # safetensors has no complex128
        return model


class SummedLoss(Plain):
    def loss(self, model, batch):
        return 0.1 * len(batch["id"]) * super().loss(model, batch)


def length_of(ids):
    return 1 + ids**2 % 13


class WithLengths:
    """A mixin for any model. Only ``Padded`` really has these lengths."""

    def example_length(self, example):
        return length_of(example["id"])


class Padded(Plain):
    """Pads each batch to its longest example, and averages over the other tokens."""

    def loss(self, model, batch):
        lengths = length_of(batch["id"])
        positions = torch.arange(lengths.max(), device=lengths.device)
        tokens = tokens_of(batch["id"])[:, positions % LENGTH]
        targets = ((tokens + positions) % VOCABULARY).masked_fill(positions >= lengths[:, None], -100)
        return F.cross_entropy(model(tokens).flatten(0, 1), targets.flatten())

    def num_examples(self, batch):
        return int(length_of(batch["id"]).sum())


class ShiftedTokens(Plain):
    """Predicts each next token. Most examples have no label, so some micro-batches have none."""

    def loss(self, model, batch):
        tokens = tokens_of(batch["id"])
        positions = torch.arange(LENGTH, device=tokens.device)
        lengths = torch.tensor([1, 3, 1, 2, 1], device=tokens.device)[batch["id"] % 5]
        labels = tokens.masked_fill(positions >= lengths[:, None], -100)
        return F.cross_entropy(model(tokens)[:, :-1].flatten(0, 1), labels[:, 1:].flatten())


class IgnoredLabels(Plain):
    def loss(self, model, batch):
        tokens = tokens_of(batch["id"])
        return F.cross_entropy(model(tokens).mT, tokens.roll(1, dims=1) % 3, ignore_index=1, label_smoothing=0.1)


class ClassWeights(Plain):
    def loss(self, model, batch):
        tokens = tokens_of(batch["id"])
        weights = 1 + torch.arange(VOCABULARY, dtype=torch.float64, device=tokens.device).square()
        return F.cross_entropy(model(tokens)[:, 1], tokens[:, 0], weight=weights)


class DecaysPerEpoch(Plain):
    def schedule(self, optimizer, total_steps):
        return weft.PerEpoch(torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.3))

    def plain_schedule(self, optimizer):
        return torch.optim.lr_scheduler.StepLR(optimizer, 8, 0.3)  # the steps in an epoch


class LargeTable(Plain):
    """Has a sparse table that is large enough for parameter servers to slice it."""

    spacing = 10_007

    def build(self):
        net = Net()
        net.embedding = nn.Embedding(VOCABULARY * self.spacing, WIDTH, sparse=True, dtype=torch.float64)
        return net

    def logits(self, model, tokens):
        return model(tokens * self.spacing)

    def optimizer(self, params):
        return torch.optim.Adagrad(params, lr=self.lr, initial_accumulator_value=0.1)


class Tied(Plain):
    def build(self):
        net = Net()
        net.head.weight = net.embedding.weight
        return net


class ChunkedLoss(Tied):
    """Never calls the model or its head, as in docs/chunked_loss.md."""

    def loss(self, model, batch):
        tokens = tokens_of(batch["id"])
        hidden = model.embedding(tokens)
        for layer in model.layers:
            hidden = layer(hidden)
        targets = tokens.roll(1, dims=1).flatten()
        options = nn.LinearCrossEntropyOptions(batch_chunk_size=4)
        return F.linear_cross_entropy(hidden.flatten(0, 1), model.head.weight, targets, options=options)


class Frozen(Plain):
    def build(self):
        net = Net()
        net.embedding.requires_grad_(False)
        net.layers[0].requires_grad_(False)
        net.layers[2].up.requires_grad_(False)
        return net


class NewHead(Plain):
    """Differs from the plain model in the shape of its head, in a new tensor and in a missing one."""

    def build(self):
        net = Net()
        net.head = nn.Linear(WIDTH, VOCABULARY + 6)
        net.layers[1].down.bias = None
        return net


class WithTeacher(Plain):
    def model(self):
        self.teacher = initialized(Net(), seed=1).requires_grad_(False).eval()
        return super().model()

    def loss(self, model, batch):
        tokens = tokens_of(batch["id"])
        return F.cross_entropy(model(tokens).flatten(0, 1), self.teacher(tokens).flatten(0, 1).softmax(1))


class WithReference(Plain):
    """Stays close to a copy of its first weights, as in DPO. docs/resume.md says where to make the copy."""

    def model(self):
        self.net = super().model()
        return self.net

    def optimizer(self, params):
        self.copies = {"reference": copy.deepcopy(self.net).requires_grad_(False)}
        return super().optimizer(params)

    def loss(self, model, batch):
        tokens = tokens_of(batch["id"])
        logits = model(tokens)
        fit = F.cross_entropy(logits.flatten(0, 1), tokens.roll(1, dims=1).flatten())
        return fit + F.mse_loss(logits, self.copies["reference"](tokens))


class Derived(Plain):
    """Keeps values that it computes from an option: a number, a tensor and a buffer that is not persistent."""

    def model(self):
        net = super().model()
        self.sharpness = 1 / self.temperature
        self.prior = torch.linspace(0, self.temperature, VOCABULARY, dtype=torch.float64, device=self.device)
        net.register_buffer("offset", self.prior.square(), persistent=False)
        return net

    def logits(self, model, tokens):
        return self.sharpness * model(tokens) + self.prior + model.offset


class DropPathBlock(Block):
    def forward(self, x):
        if not self.training:
            return super().forward(x)
        is_kept = torch.rand(len(x), 1, 1, device=x.device) < 0.5
        return x + is_kept * self.branch(x)


class StochasticDepth(Plain):
    def build(self):
        return Net(DropPathBlock)


class LayerDropNet(Net):
    """Skips whole layers in training, as transformers does."""

    def __init__(self, rates: tuple[float, ...]) -> None:
        super().__init__()
        self.rates = rates
        self.layers.append(Block())

    def forward(self, tokens):
        x = self.embedding(tokens)
        for layer, rate in zip(self.layers, self.rates, strict=True):
            if not (self.training and torch.rand([]) < rate):
                x = layer(x)
        return self.head(x)


class LayerDrop(Plain):
    def build(self):
        return LayerDropNet((0.0, 0.0, 1.0, 0.0, 0.0))  # a plain loop can reproduce these rates


class RandomLayerDrop(Plain):
    def build(self):
        return LayerDropNet((0.0, 0.3, 0.3, 0.3, 0.3))


class ReadsWeights(Plain):
    """Never calls the model itself, applies the head in chunks, and has a penalty on the weights of blocks."""

    def logits(self, model, tokens):
        x = model.embedding(tokens)
        for layer in model.layers:
            x = layer(x)
        return torch.cat([F.linear(x, rows) for rows in model.head.weight.chunk(2)], dim=-1)

    def loss(self, model, batch):
        return super().loss(model, batch) + 0.01 * sum(layer.up.weight.square().sum() for layer in model.layers)


class Generating(Plain):
    """Rewrites each example until its first token is small, so the number of passes depends on the batch."""

    def loss(self, model, batch):
        tokens = prompts = tokens_of(batch["id"])
        with torch.no_grad():
            for _ in range(LENGTH):
                is_open = tokens[:, 0] >= VOCABULARY - 3
                if not is_open.any():
                    break
                tokens = torch.where(is_open[:, None], model(tokens).argmax(-1), tokens)
        return F.cross_entropy(model(tokens).flatten(0, 1), prompts.roll(1, dims=1).flatten())


class RoutedExperts(nn.Module):
    """Follows the convention of docs/experts.md."""

    def __init__(self) -> None:
        super().__init__()
        self.num_experts = 6
        self.up = nn.Parameter(torch.empty(self.num_experts, WIDTH, WIDTH))
        self.down = nn.Parameter(torch.empty(self.num_experts, WIDTH, WIDTH))

    def forward(self, tokens: Tensor, indices: Tensor, weights: Tensor) -> Tensor:
        hidden = torch.einsum("td,tkhd->tkh", tokens, self.up[indices]).tanh()
        return torch.einsum("tkh,tkdh,tk->td", hidden, self.down[indices], weights)


class RoutedBlock(Block):
    def __init__(self) -> None:
        super().__init__()
        self.router = nn.Linear(WIDTH, 6)
        self.experts = RoutedExperts()

    def branch(self, x):
        tokens = x.flatten(0, 1)
        weights, indices = self.router(tokens).softmax(-1).topk(2)
        return super().branch(x) + self.experts(tokens, indices, weights).view(x.shape)


class Routed(Plain):
    def build(self):
        return Net(RoutedBlock)


class RoutedGenerating(Routed, Generating):
    pass


class InPlaceBlock(Block):
    """Changes its input, which is the view that the previous block has returned."""

    def forward(self, x):
        return super().forward(x.mul_(0.9)).view(x.shape)


class InPlace(Plain):
    def build(self):
        return Net(InPlaceBlock)


class ScaledBlock(Block):
    def __init__(self) -> None:
        super().__init__()
        self.gain = nn.Parameter(torch.tensor(1.0))

    def branch(self, x):
        return (self.gain * super().branch(x)).to(x.dtype)


class WithScalars(Plain):
    def build(self):
        return Net(ScaledBlock)


class MixedDtypes(WithScalars):
    """Each block trains parameters of two dtypes, as a model does whose routers stay in float32."""

    def model(self):
        model = super().model()
        for layer in model.layers:
            layer.up.float()
            layer.up.register_forward_pre_hook(lambda module, args: args[0].float())
            layer.up.register_forward_hook(lambda module, args, output: output.double())
        return model


class TowerNet(Net):
    """Passes some examples through a tower, as a vision-language model does with those that have an image."""

    def __init__(self) -> None:
        super().__init__()
        self.tower = nn.Sequential(Block(), Block())

    def forward(self, tokens):
        x = self.layers[0](self.embedding(tokens))
        rows = (tokens[:, 0] % 9 == 4).nonzero().flatten()  # some global batches have none
        if len(rows):
            x = x.index_add(0, rows, self.tower(x[rows]))
        for layer in self.layers[1:]:
            x = layer(x)
        return self.head(x)


class OptionalTower(Plain):
    def build(self):
        return TowerNet()


class FusedScale(torch.autograd.Function):
    """Stores its result over the incoming gradient, as fused kernels do."""

    @staticmethod
    def forward(ctx, x, gain):
        ctx.save_for_backward(x, gain)
        return x * gain

    @staticmethod
    def backward(ctx, grad):
        x, gain = ctx.saved_tensors
        of_gain = (grad * x).sum((0, 1))
        grad.data.mul_(gain)
        return grad, of_gain


class FusedBlock(Block):
    def __init__(self) -> None:
        super().__init__()
        self.gain = nn.Parameter(torch.ones(WIDTH))

    def branch(self, x):
        return super().branch(FusedScale.apply(x, self.gain))


class CustomBackward(Plain):
    def build(self):
        return Net(FusedBlock)


class Classifier(Plain):
    """A BERT that learns from its first labels that it has several per example, and notes that in its config."""

    def build(self):
        import transformers

        config = transformers.BertConfig(
            vocab_size=VOCABULARY,
            hidden_size=WIDTH,
            num_hidden_layers=DEPTH,
            num_attention_heads=6,
            intermediate_size=WIDTH,
            max_position_embeddings=LENGTH,
            hidden_dropout_prob=0.0,
            attention_probs_dropout_prob=0.0,
            num_labels=LENGTH,
        )
        return transformers.BertForSequenceClassification(config)

    def loss(self, model, batch):
        tokens = tokens_of(batch["id"])
        return model(input_ids=tokens, labels=(tokens % 2).double()).loss

    def reload(self, run_dir):
        import transformers

        folder = weft.export(run_dir, "huggingface").path
        model = transformers.AutoModelForSequenceClassification.from_pretrained(folder)
        plain = self.model()
        self.loss(plain, {"id": torch.arange(2)})
        plain.save_pretrained(run_dir / "plain")
        expected = transformers.AutoConfig.from_pretrained(run_dir / "plain").to_diff_dict()
        actual = model.config.to_diff_dict()
        differing = {key for key in expected | actual if expected.get(key) != actual.get(key)}
        assert not differing, f"The exported config differs from that of a plain loop in {sorted(differing)}."
        return model


def make_gpt2() -> nn.Module:
    import transformers

    config = transformers.GPT2Config(
        vocab_size=VOCABULARY,
        n_embd=WIDTH,
        n_layer=DEPTH,
        n_head=6,
        n_inner=WIDTH,
        n_positions=LENGTH,
        resid_pdrop=0.0,
        embd_pdrop=0.0,
        attn_pdrop=0.0,
        bos_token_id=0,
        eos_token_id=0,
        use_cache=False,
    )
    return transformers.GPT2LMHeadModel(config)


class WithAdapter(Plain):
    def build(self):
        import peft

        adapter = peft.LoraConfig(r=2, target_modules=["c_attn", "c_fc"], fan_in_fan_out=True, task_type="CAUSAL_LM")
        return peft.get_peft_model(make_gpt2(), adapter)

    def logits(self, model, tokens):
        return model(input_ids=tokens).logits

    def reload(self, run_dir):
        import peft
        import transformers

        folder = Path(weft.export(run_dir, "huggingface").path)
        return peft.PeftModel.from_pretrained(
            transformers.AutoModelForCausalLM.from_pretrained(folder / "base"), folder
        )


class AdapterSwitchedOff(WithAdapter):
    """Uses its own base model as a reference, as in DPO."""

    def logits(self, model, tokens):
        with torch.no_grad(), model.disable_adapter():
            reference = super().logits(model, tokens)
        return super().logits(model, tokens) - 0.5 * reference


class AdapterOnExperts(WithAdapter):
    """peft adapts the router and the fused experts with parametrizations, which it registers in each forward pass."""

    def build(self):
        import peft
        import transformers

        config = transformers.MixtralConfig(
            vocab_size=VOCABULARY,
            hidden_size=WIDTH,
            intermediate_size=WIDTH,
            num_hidden_layers=DEPTH,
            num_attention_heads=6,
            num_key_value_heads=6,
            num_local_experts=3,
            experts_implementation="eager",  # grouped products do not support float64
            use_cache=False,
        )
        adapter = peft.LoraConfig(r=2, target_modules="all-linear", task_type="CAUSAL_LM")
        return peft.get_peft_model(transformers.MixtralForCausalLM(config), adapter)


class Denoiser(Plain):
    """A diffusion transformer from diffusers, whose image has a channel for each token."""

    def build(self):
        import diffusers

        return diffusers.SD3Transformer2DModel(
            sample_size=2,
            patch_size=1,
            in_channels=LENGTH,
            out_channels=LENGTH,
            num_layers=DEPTH,
            num_attention_heads=6,
            attention_head_dim=2,
            joint_attention_dim=LENGTH,
            caption_projection_dim=WIDTH,
            pooled_projection_dim=LENGTH,
            pos_embed_max_size=2,
        )

    def loss(self, model, batch):
        x = tokens_of(batch["id"]).double() / VOCABULARY
        image = x[:, :, None, None].expand(-1, -1, 2, 2)
        predicted = model(image, encoder_hidden_states=x[:, None], pooled_projections=x, timestep=x[:, 0]).sample
        return 0.1 * F.mse_loss(predicted, image.roll(1, dims=1))

    def reload(self, run_dir):
        import diffusers

        folder = weft.export(run_dir, "huggingface").path
        return diffusers.SD3Transformer2DModel.from_pretrained(folder, torch_dtype=torch.float64)


class Contrastive(Plain):
    """Matches each example's first position with its last one, against those of the whole global batch."""

    def loss(self, model, batch):
        outputs = weft.gather(model(tokens_of(batch["id"])).tanh())
        return F.cross_entropy(outputs[:, 0] @ outputs[:, -1].T, torch.arange(len(outputs), device=self.device))


class ContrastiveOwnRows(Plain):
    def loss(self, model, batch):
        queries, _, keys = model(tokens_of(batch["id"])).tanh().unbind(1)
        return ((queries @ weft.gather(keys).T).logsumexp(1) - (queries * keys).sum(1)).mean()


class LocalNegatives(Plain):
    """Like ``Contrastive``, but its negatives are the other examples of the batch that it gets."""

    def loss(self, model, batch):
        outputs = model(tokens_of(batch["id"])).tanh()
        targets = torch.arange(len(outputs), device=outputs.device)
        return F.cross_entropy(outputs[:, 0] @ outputs[:, -1].T, targets)


class DeclaredNegatives(LocalNegatives):
    loss_compares_examples = True


class HardExamples(Plain):
    """Trains on the nine hardest examples of a batch, so a check of eight sees an ordinary mean."""

    def losses(self, model, batch):
        tokens = tokens_of(batch["id"])
        return F.cross_entropy(model(tokens).mT, tokens.roll(1, dims=1), reduction="none").mean(1)

    def loss(self, model, batch):
        losses = self.losses(model, batch)
        return losses.topk(min(9, len(losses))).values.mean() if model.training else losses.mean()


class DeclaredDivision(HardExamples):
    depends_on_batch_division = True

    def loss(self, model, batch):
        return self.losses(model, batch).max()


class HardestLater(HardExamples):
    """Its hook adds the loss of each batch's hardest example after step 3."""

    def build(self):
        self.emphasis = 0.0
        return Net()

    def loss(self, model, batch):
        losses = self.losses(model, batch)
        return losses.mean() + model.training * self.emphasis * losses.max()

    def after_update(self, model):
        self.catch_up(model)

    def catch_up(self, model):
        self.emphasis = 0.5 * (self.progress.step >= 3)


class NormalizedBlock(Block):
    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.SyncBatchNorm(WIDTH)

    def branch(self, x):
        return super().branch(self.norm(x.mT).mT)


class Normalized(Plain):
    def build(self):
        return Net(NormalizedBlock)


class WithAverage(Plain):
    """Its loss depends on the step, and on how far an average of the weights lags behind them."""

    def model(self):
        self.state = {"average": {}, "lag": 0.0}
        return super().model()

    def logits(self, model, tokens):
        return model(tokens) * (1 + self.state["lag"] + 0.01 * self.progress.step)

    def after_update(self, model):
        self.state["lag"] = 0.0
        for name, parameter in model.named_parameters():
            average = self.state["average"].setdefault(name, parameter.clone())
            average.lerp_(parameter, 1 / self.progress.step)
            self.state["lag"] += float((average - parameter).square().sum())

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class WithVocabulary(Plain):
    """Declares a vocabulary as its state, which a user of the export reads from the run."""

    def model(self):
        self.vocabulary = torch.arange(VOCABULARY).flip(0)
        return super().model()

    def logits(self, model, tokens):
        return model(self.vocabulary.to(tokens.device)[tokens])

    def state_dict(self):
        return {"vocabulary": self.vocabulary}

    def load_state_dict(self, state):
        self.vocabulary = state["vocabulary"]

    def reload(self, run_dir):
        model = super().reload(run_dir)
        assert weft.task_state(run_dir)["vocabulary"].equal(self.vocabulary), "The run has another vocabulary."
        return model


class GatedBlock(Block):
    def __init__(self) -> None:
        super().__init__()
        self.gate = 1.0

    def branch(self, x):
        return self.gate * super().branch(x)


class WithSettings(Plain):
    """Its hook sets a number on the task and one on a module. It does so once, so no later call repairs a restore."""

    def build(self):
        self.sharpness = 1.0
        return Net(GatedBlock)

    def logits(self, model, tokens):
        return self.sharpness * model(tokens)

    def after_update(self, model):
        if self.progress.step == 3:
            self.catch_up(model)

    def catch_up(self, model):
        if self.progress.step >= 3:
            self.sharpness = 0.8
            model.layers[1].gate = 0.5


class WithAttributes(WithSettings):
    """Its loss sets attributes in one step, so no later call repairs a restore. It also logs its values in a list."""

    after_update = weft.Task.after_update

    def build(self):
        self.losses = []
        self.offsets = {}
        return super().build()

    def logits(self, model, tokens):
        logits = super().logits(model, tokens)
        return logits * self.offsets["late"].to(logits) if self.offsets else logits

    def loss(self, model, batch):
        if model.training and self.progress.step == 3:
            self.catch_up(model)
        loss = super().loss(model, batch)
        self.losses.append(loss.item())
        return loss

    def catch_up(self, model):
        super().catch_up(model)
        if self.progress.step >= 3:
            self.offsets["late"] = torch.tensor([1.25])


class LateHook(Plain):
    """After step 3, it registers a hook that no checkpoint can hold."""

    def after_update(self, model):
        if self.progress.step == 3:
            self.catch_up(model)

    def catch_up(self, model):
        if self.progress.step >= 3:
            model.layers[1].up.register_forward_pre_hook(halve_input)


class RenewedHook(LateHook):
    """From step 3 on, it registers that hook whenever it is missing."""

    after_update = weft.Task.after_update

    def loss(self, model, batch):
        if halve_input not in model.layers[1].up._forward_pre_hooks.values():
            self.catch_up(model)
        return super().loss(model, batch)


def halve_input(module, args):
    return args[0] / 2


class Unfrozen(Plain):
    """Its hook freezes a block after step 2, and unfreezes it after step 9."""

    def after_update(self, model):
        if self.progress.step in (2, 9):
            self.catch_up(model)

    def catch_up(self, model):
        model.layers[1].requires_grad_(not 2 <= self.progress.step < 9)


class ClipsLate(Plain):
    """After a warm-up, it clips all weights at the start of the loss, and one layer's further before that runs."""

    def loss(self, model, batch):
        if not model.training or self.progress.step < 4:
            return super().loss(model, batch)

        def clip(module, args):
            module.weight.data.clamp_(-0.3, 0.3)

        for parameter in model.parameters():
            parameter.data.clamp_(-0.5, 0.5)
        with model.layers[2].up.register_forward_pre_hook(clip):
            return super().loss(model, batch)


class ReadsOptimizer(Plain):
    """Its hook shrinks the weights that have large gradients, and halves their momentum."""

    def optimizer(self, params):
        self.own_optimizer = super().optimizer(params)
        return self.own_optimizer

    def after_update(self, model):
        for parameter in model.parameters():
            parameter.div_(1 + parameter.grad.square())
            self.own_optimizer.state[parameter]["exp_avg" if self.adam else "momentum_buffer"].mul_(0.5)


class UndeclaredState(WithAverage):
    """Its ``state_dict`` leaves out a list that its hook begins to fill after the first steps."""

    def model(self):
        self._late_steps = []
        return super().model()

    def logits(self, model, tokens):
        return super().logits(model, tokens) * 0.9 ** len(self._late_steps)

    def after_update(self, model):
        super().after_update(model)
        if self.progress.step >= 3:
            self._late_steps.append(self.progress.step)

    def catch_up(self, model):
        self._late_steps = list(range(3, self.progress.step + 1))


class TrainerScript(Plain):
    """A script that creates a Hugging Face trainer, and the same training in plain PyTorch.

    Runs get only ``trainer``, through a ``weft.TrainerTask`` (see task.py). The oracles get only the other methods.
    """

    def trainer(self, **arguments):
        """Create the trainer. ``arguments`` are further fields of its ``TrainingArguments``."""
        raise NotImplementedError

    def trainer_keywords(self, **arguments):
        import transformers

        if self.adam:
            arguments |= {"learning_rate": self.lr / 5, "adam_epsilon": 0.01, "weight_decay": 0.1}
        args = transformers.TrainingArguments(
            max_steps=STEPS,
            lr_scheduler_type="inverse_sqrt",  # which does not depend on the length
            warmup_steps=2,
            remove_unused_columns=False,
            **{"max_grad_norm": 0.0} | arguments,
        )
        sgd = None if self.adam else (torch.optim.SGD, {"lr": self.lr, "momentum": self.momentum})
        train, validation = self.data()
        return {"args": args, "train_dataset": train, "eval_dataset": validation, "optimizer_cls_and_kwargs": sgd}

    def optimizer(self, params):
        matrices = [p for p in params if p.ndim > 1]
        vectors = [p for p in params if p.ndim == 1]
        return super().optimizer([{"params": matrices}, {"params": vectors, "weight_decay": 0.0}])

    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 2 if step < 2 else (2 / step) ** 0.5)


class LanguageScript(TrainerScript):
    """Gives the unchanged ``Trainer`` a GPT-2, examples with unequal numbers of labels, and small micro-batches."""

    def build(self):
        return make_gpt2()

    def inputs(self, ids: Tensor) -> dict[str, Tensor]:
        tokens = tokens_of(ids)
        positions = torch.arange(LENGTH)
        has_label = (positions > 0) & (positions <= ids[:, None] % LENGTH)  # every third example has none
        return {"input_ids": tokens, "labels": tokens.where(has_label, -100)}

    def loss(self, model, batch):
        inputs = self.inputs(batch["id"])
        return F.cross_entropy(model(inputs["input_ids"]).logits[:, :-1].mT, inputs["labels"][:, 1:])

    def trainer(self, **arguments):
        import transformers

        def collate(examples):
            return self.inputs(torch.tensor([example["id"] for example in examples]))

        def token_loss(outputs, labels, num_items_in_batch):  # the model's own would round the logits to float32
            return F.cross_entropy(outputs.logits[:, :-1].mT, labels[:, 1:], reduction="sum") / num_items_in_batch

        keywords = self.trainer_keywords(per_device_train_batch_size=4, **arguments)
        return transformers.Trainer(self.model(), data_collator=collate, compute_loss_func=token_loss, **keywords)

    def reload(self, run_dir):
        import transformers

        return transformers.AutoModelForCausalLM.from_pretrained(weft.export(run_dir, "huggingface").path)


class ReferenceScript(TrainerScript):
    """Has a subclass of ``Trainer`` with its own loss, logged values and sampler, and a second model as in DPO."""

    def model(self):
        reference = initialized(Net(DropPathBlock), seed=1).eval()  # it would be random in training mode
        return nn.ModuleDict({"model": super().model(), "ref_model": reference})

    def loss(self, model, batch):
        tokens = tokens_of(batch["id"])
        with torch.no_grad():
            targets = model["ref_model"](tokens).softmax(-1)
        return F.cross_entropy(model["model"](tokens).mT, targets.mT)

    def trainer(self, **arguments):
        import transformers

        script = self

        class ReferenceTrainer(transformers.Trainer):
            def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
                script.log = lambda name, value: self.log({name: torch.as_tensor(value).item()})
                loss = script.loss({"model": model, "ref_model": self.ref_model}, inputs)
                return (loss, {"names": inputs["id"]}) if return_outputs else loss

            def get_train_dataloader(self):
                sampler = script.train_sampler(self.train_dataset)
                if sampler is None:
                    return super().get_train_dataloader()
                keyword = "sampler" if isinstance(sampler, Sampler) else "batch_sampler"
                size = self.args.train_batch_size if keyword == "sampler" else 1
                return DataLoader(self.train_dataset, size, collate_fn=self.data_collator, **{keyword: sampler})

        models = self.model()
        trainer = ReferenceTrainer(
            models["model"],
            data_collator=self.collate or default_collate,
            compute_metrics=getattr(self, "compute_metrics", None),
            **self.trainer_keywords(per_device_train_batch_size=IDS, label_names=["id"], **arguments),
        )
        trainer.ref_model = models["ref_model"]
        return trainer


class TallyBlock(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.steps = nn.ModuleList(nn.Embedding(IDS, 1, dtype=torch.float64) for _ in range(STEPS // DEPTH))
        for table in self.steps:
            nn.init.zeros_(table.weight)

    def forward(self, total: Tensor, ids: Tensor) -> Tensor:
        for table in self.steps:
            total = total + table(ids)
        return total


class TallyNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(TallyBlock() for _ in range(DEPTH))

    def forward(self, ids: Tensor) -> Tensor:
        total = torch.zeros(len(ids), 1, dtype=torch.float64, device=ids.device)
        for layer in self.layers:
            total = layer(total, ids)
        return total


class Tally(Plain):
    """Counts how often each example is trained on.

    It has one table per step, whose learning rate is 1 in that step and 0 in the others. Weight i of table t therefore
    ends as the number of times that example i was in the global batch of step t, divided by the size of that batch.
    """

    def model(self):
        return TallyNet()

    def loss(self, model, batch):
        return -model(batch["id"]).mean()

    def optimizer(self, params):
        return torch.optim.SGD([{"params": [table]} for table in params], lr=1.0)

    def schedule(self, optimizer, total_steps):
        rates = [lambda step, own=own: float(step == own) for own in range(STEPS)]
        return torch.optim.lr_scheduler.LambdaLR(optimizer, rates)


@dataclass(frozen=True, eq=False, repr=False)
class Model(Entry):
    """A model.

    Args:
        is_random: Whether training draws random numbers, which a plain loop cannot reproduce.
        has_parent: Whether its runs start from another run's weights, with ``init_from``.
        parent: The model of that run, if it is another one. Only the matching weights are then loaded.
        error: How far rounding may move each tensor, relative to its change in training. It is 0 for float64.
        fault: A regular expression for the warning or stop that a mistake in the task causes. Else the oracles apply.
        imports: The slow modules that it needs.
        reduction: The run's setting of that name.
    """

    task: type[Plain]
    is_random: bool = False
    has_parent: bool = False
    parent: str | None = None
    error: float = 0.0
    fault: str | None = None
    imports: tuple[str, ...] = ()
    reduction: str = "auto"

    @property
    def has_trainer(self) -> bool:
        return issubclass(self.task, TrainerScript)

    @property
    def seed(self) -> int:
        """The seed of its runs, which is the default of ``TrainingArguments`` or that of Weft."""
        return 42 if self.has_trainer else 0


PIPELINES = ("pipeline", "mesh_pipeline")
BERT = ("transformers.models.bert.modeling_bert",)
GPT2 = ("transformers.models.gpt2.modeling_gpt2",)
PEFT = (*GPT2, "peft", "bitsandbytes")  # peft imports it late
TRAINER = ("transformers.trainer",)
#: Where no call of the loss can see the global batch (docs/recipes.md).
NO_GLOBAL_BATCH = ("accumulate3", "mesh_pipeline", "ps", "localsgd", "gossip", "federated", "custom")
NO_GATHER = dict.fromkeys(NO_GLOBAL_BATCH, "calls weft.gather") | {"overlap": "overlap=on is not supported"}
#: docs/recipes.md#complex-parameters
ONLY_REAL = ("sharded", "tensor", "pipeline", "mesh", "ps", "federated", "custom", "to_sharded", "to_pipeline")
HOOK_LIMIT = "Pattern 'ps' cannot call after_update.*train_sampler"
DIVISION_DIFFERS = r"on average for its \d+ parts"
#: Where only Weft divides a batch. The user's own division is checked only with the initial weights.
CHOSEN_DIVISION = {"source": ("map_style",), "accumulation": ("accumulate1",), "grouping": ("ungrouped",)}
SHARDED_OR_WHOLE = {"pattern": ("allreduce", "sharded", "sharded_hosts", "mesh_sharded")}
ONLY_LOSS = {"metrics": ("only_loss",)}  # the oracle for other metrics weights by examples
BY_EXAMPLES = ("gossip", "federated")  # where the labels of a worker's or a client's batch do not change its share
#: docs/compatibility.md#stored-runs-open-and-continue
NEW_WEIGHTS = {"upgrade": "last trained with an earlier version"}
OTHER_LAYOUTS = ("resize", "to_allreduce", "to_sharded", "to_pipeline")

MODELS = [
    Model("plain", Plain),
    Model("wide", Wide),
    Model("disordered", Disordered, only={"pattern": ("overlap",)}),
    Model("settling", Settling, only={"pattern": ("allreduce",)}),
    Model("float32", SinglePrecision, error=0.05),
    Model("experts", WithExperts, error=0.05),
    # An earlier release has trained another function than a sum, which laws/data_parallel/test_loss_weights.py covers.
    Model("summed_loss", SummedLoss, only=ONLY_LOSS, never=("federated", "upgrade")),
    Model("declared_sum", SummedLoss, reduction="sum", only=ONLY_LOSS, never=("federated", "upgrade")),
    Model("shifted_tokens", ShiftedTokens, only=ONLY_LOSS, never=BY_EXAMPLES, flagged=NEW_WEIGHTS),
    Model("ignored_labels", IgnoredLabels, only=ONLY_LOSS, never=BY_EXAMPLES, flagged=NEW_WEIGHTS),
    Model("class_weights", ClassWeights, only=ONLY_LOSS, never=BY_EXAMPLES, flagged=NEW_WEIGHTS),
    Model(  # docs/recipes.md#schedulers-that-count-epochs
        "per_epoch",
        DecaysPerEpoch,
        only={"source": ("map_style", "set_epoch", "weighted_sampler")},
        never=("federated",),
        rejected={"ps": "does not support weft.PerEpoch"},
    ),
    Model("large_table", LargeTable, only={"pattern": ("ps", "sharded")}, never=("to_pipeline", "clip")),
    Model("complex", Spectral, rejected=dict.fromkeys(ONLY_REAL, "has a complex parameter")),
    Model("tied", Tied),
    Model("chunked_loss", ChunkedLoss),
    Model("frozen", Frozen),
    Model("adapter", WithAdapter, imports=PEFT),
    Model(  # docs/pretrained.md#limits
        "disable_adapter", AdapterSwitchedOff, imports=PEFT, rejected=dict.fromkeys(PIPELINES, "runs 2 times")
    ),
    Model(
        "adapter_on_experts",
        AdapterOnExperts,
        error=1e-4,  # Mixtral normalizes and routes in float32
        imports=(*PEFT, "transformers.models.mixtral.modeling_mixtral"),
    ),
    Model("new_head", NewHead, has_parent=True, parent="plain"),
    Model("teacher", WithTeacher),
    Model("stochastic_depth", StochasticDepth, is_random=True),
    Model("optional_tower", OptionalTower),
    Model("layerdrop", LayerDrop),
    Model(  # docs/pipeline.md#limits
        "random_layerdrop",
        RandomLayerDrop,
        is_random=True,
        rejected=dict.fromkeys(PIPELINES, "skips blocks of .* at random"),
    ),
    Model("reads_weights", ReadsWeights, only=SHARDED_OR_WHOLE, never=("to_pipeline",)),
    Model("generating", Generating, only=SHARDED_OR_WHOLE, never=("to_pipeline",)),
    Model("routed", Routed),
    Model("routed_generating", RoutedGenerating, only={"pattern": ("sharded", "allreduce")}, never=("to_pipeline",)),
    Model("in_place", InPlace, only=SHARDED_OR_WHOLE, never=("to_pipeline", "recompute")),
    Model("scalars", WithScalars),
    Model("mixed_dtypes", MixedDtypes, only=SHARDED_OR_WHOLE, error=0.05),
    Model(  # docs/pipeline.md#schedules
        "custom_backward",
        CustomBackward,
        rejected={"zero_bubble": "backward"},
        flagged=dict.fromkeys(PIPELINES, "split the backward pass were excluded"),
    ),
    Model("transformers", Classifier, imports=BERT),
    Model("diffusers", Denoiser, imports=("diffusers.models.transformers.transformer_sd3",)),
    Model("uninspectable", Uninspectable),
    Model("derived", Derived),
    Model(  # docs/parameter_server.md, resume.md#starting-from-another-run
        "reference",
        WithReference,
        has_parent=True,
        rejected={
            "ps": "only servers call",
            **dict.fromkeys((*PIPELINES, "sharded", "mesh_sharded", "to_sharded"), "copies the model"),
        },
    ),
    Model("tally", Tally),
    Model("padded", Padded, only=ONLY_LOSS, never=("gossip",)),
    Model("gather", Contrastive, rejected=NO_GATHER),
    Model("gather_own_rows", ContrastiveOwnRows, rejected=NO_GATHER),
    Model(  # It equals a plain loop only if no batch is divided.
        "local_negatives",
        LocalNegatives,
        only=CHOSEN_DIVISION | {"pattern": ("tensor",)},
        never=("to_allreduce", "to_sharded", "to_pipeline", "out_of_memory"),
    ),
    Model(  # No warning may appear, and the plain loop shows that Weft has not divided a batch.
        "declared_negatives",
        DeclaredNegatives,
        only=CHOSEN_DIVISION | {"pattern": ("tensor", "pipeline")},
        never=("to_allreduce", "to_sharded", "out_of_memory"),
    ),
    Model(  # No plain loop can reproduce it, as if it were random.
        "declared_division",
        DeclaredDivision,
        is_random=True,
        only=ONLY_LOSS,
        never=(*OTHER_LAYOUTS, "out_of_memory"),
    ),
    Model(
        "hard_examples",
        HardExamples,
        rejected={"workers2": DIVISION_DIFFERS},
        only=CHOSEN_DIVISION | {"pattern": ("allreduce", "sharded", "pipeline"), "workers": ("workers1", "workers2")},
        never=OTHER_LAYOUTS,
        flagged={"pipeline": "does not divide batches"},
    ),
    Model(
        "hardest_later",
        HardestLater,
        only=CHOSEN_DIVISION | {"pattern": ("allreduce",), "workers": ("workers1",)},
        never=OTHER_LAYOUTS,
    ),
    Model(
        "hardest_later_in_stages",
        HardestLater,
        fault="continues without the micro-batches",
        only=CHOSEN_DIVISION | {"pattern": ("pipeline",)},
        never=(*OTHER_LAYOUTS, "out_of_memory"),
    ),
    Model("sync_batch_norm", Normalized, never=(*NO_GLOBAL_BATCH, "pipeline", "overlap")),
    Model(
        "hooks",
        WithAverage,
        rejected={"hooks": HOOK_LIMIT},
        flagged=dict.fromkeys(["diloco", "every_auto"], "state of worker 0"),
    ),
    Model("late_clipping", ClipsLate, rejected={"ps": "writes to parameter"}),  # docs/parameter_server.md#limits
    Model("vocabulary", WithVocabulary),
    Model("hook_settings", WithSettings, rejected={"hook_settings": HOOK_LIMIT}),
    Model("unfrozen", Unfrozen, rejected={"unfrozen": HOOK_LIMIT}, never=PIPELINES),  # docs/recipes.md
    Model(  # docs/recipes.md#gradients-and-optimizer-state
        "reads_optimizer", ReadsOptimizer, only={"pattern": ("allreduce", "sharded", "tensor", "mesh")}, never=PIPELINES
    ),
    Model("undeclared_state", UndeclaredState, rejected={"undeclared_state": HOOK_LIMIT}),
    Model("attributes", WithAttributes, only=ONLY_LOSS, flagged={"attributes": r"changes self\.losses"}),
    Model("late_hook", LateHook, fault="hook halve_input|loss of a fixed batch", rejected={"late_hook": HOOK_LIMIT}),
    Model("renewed_hook", RenewedHook, only=ONLY_LOSS),
    Model(
        "trainer",
        LanguageScript,
        imports=(*TRAINER, *GPT2),
        only=ONLY_LOSS,
        # The tally model, which records the batches of own_generator, would have other micro-batches.
        never=("float32_momentum", "sampler", "own_generator", "gossip"),
    ),
    Model("trainer_with_reference", ReferenceScript, imports=TRAINER, never=("float32_momentum",)),
]
