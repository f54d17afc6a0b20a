"""Real architectures at toy size, as one task that gives no hints about splitting. Nothing is downloaded."""

import sys
from importlib.util import find_spec

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pad_sequence

import weft

# timm needs torchvision, whose usual wheel cannot load its compiled operators with a CPU-only torch. They are unused.
if find_spec("torchvision") and "torchvision" not in sys.modules and torch.__version__.endswith("+cpu"):
    for op in ("nms", "qnms"):
        torch.library.define(f"torchvision::{op}", "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor")

VOCAB, WIDTH, LAYERS, CLASSES, PAD = 256, 64, 3, 6, 0
DECODER = {
    "vocab_size": VOCAB, "hidden_size": WIDTH, "intermediate_size": 192, "num_hidden_layers": LAYERS, "num_attention_heads": 4,
    "num_key_value_heads": 2, "max_position_embeddings": 64, "pad_token_id": PAD, "bos_token_id": 1, "eos_token_id": 2,
}  # fmt: skip
ENCODER = {
    "hidden_size": WIDTH, "intermediate_size": 256, "num_hidden_layers": LAYERS, "num_attention_heads": 4,
    "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0, "num_labels": CLASSES,
}  # fmt: skip


def hf(head, family, **config):
    import transformers

    return getattr(transformers, f"AutoModelFor{head}").from_config(transformers.AutoConfig.for_model(family, **config))


def decoder(family, **changes):
    return hf("CausalLM", family, **DECODER | changes)


def timm():
    import timm

    return timm.models


def unet():
    import diffusers

    return diffusers.UNet2DModel(
        sample_size=8, layers_per_block=1, block_out_channels=(16, 32), norm_num_groups=4, attention_head_dim=8,
        down_block_types=("DownBlock2D", "AttnDownBlock2D"), up_block_types=("AttnUpBlock2D", "UpBlock2D"),
    )  # fmt: skip


class LSTMModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(VOCAB, WIDTH, padding_idx=PAD)
        self.rnn = nn.LSTM(WIDTH, WIDTH, num_layers=2, batch_first=True)
        self.head = nn.Linear(WIDTH, VOCAB)

    def forward(self, input_ids, **_):
        return self.head(self.rnn(self.embed(input_ids))[0])


class Translator(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.place = nn.Embedding(VOCAB, WIDTH), nn.Embedding(64, WIDTH)
        self.body = nn.Transformer(WIDTH, 4, 2, 2, 256, dropout=0.0, batch_first=True)
        self.head = nn.Linear(WIDTH, VOCAB)

    def forward(self, input_ids, attention_mask, labels):
        shifted = F.pad(labels[:, :-1].clamp(min=PAD), (1, 0), value=1)
        source, target = (self.embed(x) + self.place(torch.arange(x.shape[1])) for x in (input_ids, shifted))
        future, padding = nn.Transformer.generate_square_subsequent_mask(target.shape[1]), attention_mask == 0
        out = self.body(source, target, tgt_mask=future, src_key_padding_mask=padding, memory_key_padding_mask=padding)
        return self.head(out)


class EncoderClassifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(VOCAB, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 256, dropout=0.0, batch_first=True)
        self.body, self.head = nn.TransformerEncoder(layer, LAYERS), nn.Linear(WIDTH, CLASSES)

    def forward(self, input_ids, attention_mask, **_):
        return self.head(self.body(self.embed(input_ids), src_key_padding_mask=attention_mask == 0)[:, 0])


class DLRM(nn.Module):
    def __init__(self):
        super().__init__()
        self.tables = nn.ModuleList(nn.EmbeddingBag(2000, 16, mode="sum") for _ in range(3))
        self.bottom = nn.Sequential(nn.Linear(13, 64), nn.ReLU(), nn.Linear(64, 16), nn.ReLU())
        self.top = nn.Sequential(nn.Linear(16 + 6, 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, dense, ids, offsets, **_):
        x = self.bottom(dense)
        fields = torch.stack([x, *(table(i, o) for table, i, o in zip(self.tables, ids, offsets, strict=True))], 1)
        row, column = torch.triu_indices(4, 4, 1)
        return self.top(torch.cat([x, (fields @ fields.transpose(1, 2))[:, row, column]], 1)).squeeze(1)


#: name -> (kind of data, builder). The task adds LoRA and checkpointing to "lora" and "llama_ckpt".
ARCHS = {
    "llama": ("lm", lambda: decoder("llama")),
    "smollm": ("lm", lambda: decoder("llama", num_attention_heads=9, num_key_value_heads=3, hidden_size=72, tie_word_embeddings=True)),
    "qwen3": ("lm", lambda: decoder("qwen3", head_dim=32, tie_word_embeddings=True)),
    "gemma3": ("lm", lambda: decoder("gemma3_text", head_dim=32, sliding_window=4, layer_types=["sliding_attention", "sliding_attention", "full_attention"])),
    "phi3": ("lm", lambda: decoder("phi3")),
    "gpt2": ("lm", lambda: hf("CausalLM", "gpt2", vocab_size=VOCAB, n_positions=64, n_embd=WIDTH, n_layer=LAYERS, n_head=4, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0, bos_token_id=1, eos_token_id=2)),
    "mixtral": ("lm", lambda: decoder("mixtral", num_local_experts=4, output_router_logits=True, router_aux_loss_coef=0.02)),
    "mixtral_noaux": ("lm", lambda: decoder("mixtral", num_local_experts=4)),
    "lora": ("lm", lambda: decoder("llama")),
    "llama_ckpt": ("lm", lambda: decoder("llama")),
    "bert": ("text", lambda: hf("SequenceClassification", "bert", vocab_size=VOCAB, max_position_embeddings=64, **ENCODER)),
    "bert_mlm": ("mlm", lambda: hf("MaskedLM", "bert", vocab_size=VOCAB, max_position_embeddings=64, **ENCODER)),
    "t5": ("pairs", lambda: hf("Seq2SeqLM", "t5", vocab_size=VOCAB, d_model=WIDTH, d_kv=16, d_ff=256, num_layers=2, num_heads=4, dropout_rate=0.0, decoder_start_token_id=PAD)),
    "whisper": ("speech", lambda: hf("SpeechSeq2Seq", "whisper", vocab_size=VOCAB, num_mel_bins=8, d_model=WIDTH, encoder_layers=2, decoder_layers=2, encoder_attention_heads=4, decoder_attention_heads=4, encoder_ffn_dim=256, decoder_ffn_dim=256, max_source_positions=10, max_target_positions=32, pad_token_id=PAD, bos_token_id=1, eos_token_id=2, decoder_start_token_id=1, begin_suppress_tokens=None)),
    "vit": ("image", lambda: hf("ImageClassification", "vit", image_size=32, patch_size=8, **ENCODER)),
    "resnet": ("image", lambda: timm().ResNet(timm().resnet.BasicBlock, (1, 1, 1, 1), channels=(8, 16, 32, 64), zero_init_last=False, num_classes=CLASSES)),
    "convnext": ("image", lambda: timm().ConvNeXt(num_classes=CLASSES, depths=(1, 1, 1, 1), dims=(8, 16, 32, 64), ls_init_value=0.1)),
    "swin": ("image", lambda: timm().SwinTransformer(num_classes=CLASSES, img_size=32, window_size=4, embed_dim=16, depths=(2, 2), num_heads=(2, 4), drop_path_rate=0.0)),
    "unet": ("noise", unet),
    "lstm": ("lm", LSTMModel),
    "nn_transformer": ("pairs", Translator),
    "nn_encoder": ("text", EncoderClassifier),
    "dlrm": ("clicks", DLRM),
}  # fmt: skip


def example(kind, rng):
    def number(low, high):
        return int(torch.randint(low, high, (), generator=rng))

    def tokens():
        return torch.randint(3, VOCAB, (number(5, 13),), generator=rng)

    def normal(*shape):
        return torch.randn(*shape, generator=rng)

    if kind in ("lm", "mlm", "text"):
        ids = tokens()
        labels = ids.clone() if kind != "text" else torch.tensor(number(0, CLASSES))
        if kind != "text":
            labels[: number(1, 4)] = -100  # the prompt
        return {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": labels}
    if kind == "pairs":
        ids = tokens()
        return {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": tokens()}
    if kind == "speech":
        return {"input_features": normal(8, 20), "labels": tokens()}
    if kind == "image":
        return {"pixel_values": normal(3, 32, 32), "labels": torch.tensor(number(0, CLASSES))}
    if kind == "noise":
        noise = normal(3, 8, 8)
        return {"sample": normal(3, 8, 8) + noise, "timestep": torch.tensor(number(0, 1000)), "labels": noise}
    bags = [torch.randint(2000, (number(1, 5),), generator=rng) for _ in range(3)]
    return {"dense": normal(13), "bags": bags, "labels": torch.tensor(float(number(0, 2)))}


class Zoo(weft.Task):
    defaults = weft.Defaults(batch=8, steps=3)

    def __init__(self, arch: str = "llama", generate: bool = False):
        self.arch = arch
        self.kind = ARCHS[arch][0]
        self.generate = generate

    def model(self):
        model = ARCHS[self.arch][1]()
        if self.arch == "llama_ckpt":
            model.gradient_checkpointing_enable({"use_reentrant": False})
        if self.arch == "lora":
            import peft

            lora = peft.LoraConfig(task_type="CAUSAL_LM", r=4, lora_alpha=32, target_modules="all-linear")
            model = peft.get_peft_model(model, lora)
        return model.train()

    def data(self):
        rng = torch.Generator().manual_seed(7)
        examples = [example(self.kind, rng) for _ in range(48)]
        return examples[:40], examples[40:]

    def collate(self, examples):
        batch = {}
        for key, first in examples[0].items():
            column = [each[key] for each in examples]
            if key == "bags":
                batch["ids"] = [torch.cat(field) for field in zip(*column, strict=True)]
                batch["offsets"] = [
                    torch.tensor([0, *map(len, field[:-1])]).cumsum(0) for field in zip(*column, strict=True)
                ]
            elif first.dim() == 1 and not first.is_floating_point():
                batch[key] = pad_sequence(column, batch_first=True, padding_value=-100 if key == "labels" else PAD)
            else:
                batch[key] = torch.stack(column)
        return batch

    def forward(self, model, batch):
        """Return the loss and the logits."""
        labels = batch["labels"]
        if self.arch == "unet":
            return F.mse_loss(model(batch["sample"], batch["timestep"]).sample, labels), None
        if self.kind == "clicks":
            return F.binary_cross_entropy_with_logits(model(**batch), labels), None
        if self.arch in ("resnet", "convnext", "swin"):
            return F.cross_entropy(logits := model(batch["pixel_values"]), labels), logits
        if self.arch == "lstm":
            return F.cross_entropy((logits := model(**batch))[:, :-1].flatten(0, 1), labels[:, 1:].flatten()), logits
        if self.arch.startswith("nn_"):
            return F.cross_entropy((logits := model(**batch)).flatten(0, -2), labels.flatten()), logits
        output = model(**batch)
        return output.loss, output.logits

    def loss(self, model, batch):
        return self.forward(model, batch)[0]

    def num_examples(self, batch):
        labels = batch["labels"]
        if self.kind not in ("lm", "mlm", "pairs", "speech"):
            return len(labels)
        return int(((labels[:, 1:] if self.kind == "lm" else labels) != -100).sum())

    def evaluate(self, model, batch):
        (loss, logits), labels, n = self.forward(model, batch), batch["labels"], self.num_examples(batch)
        sums = {"loss": (loss * n, n)}
        if logits is not None:
            logits, labels = (logits[:, :-1], labels[:, 1:]) if self.kind == "lm" else (logits, labels)
            sums["accuracy"] = ((logits.argmax(-1) == labels).sum(), n)
        if self.generate:  # as for BLEU or word error rate: the length depends on the examples
            inputs = {key: value for key, value in batch.items() if key != "labels"}
            made = model.generate(**inputs, max_new_tokens=batch["labels"].shape[1], do_sample=False)
            sums["generated"] = (made[:, 1:4].sum(), len(made))
        return sums

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.05, momentum=0.9)
