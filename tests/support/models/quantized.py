"""Tasks with layers of bitsandbytes. Every batch is the whole training set, so a plain loop can serve as a reference."""

import os
from dataclasses import dataclass

import torch
from torch import nn

import weft

WIDTH = 64
TOKENS = torch.randint(WIDTH, (8, 6), generator=torch.Generator().manual_seed(0))


@dataclass
class Quantized(weft.Task):
    """A layer between trainable ones, which is not yet quantized when ``model`` returns."""

    bits: int = 4
    nested: bool = True
    base_seed: int | None = 0  # None differs in each process
    storage: str = "uint8"

    def model(self):
        import bitsandbytes

        torch.manual_seed(os.getpid() if self.base_seed is None else self.base_seed)
        if self.bits == 4:
            storage = getattr(torch, self.storage)
            base = bitsandbytes.nn.Linear4bit(WIDTH, WIDTH, False, None, self.nested, "nf4", storage)
            base.support_avx512bf16_for_cpu = True  # as on newer processors
        else:
            base = bitsandbytes.nn.Linear8bitLt(WIDTH, WIDTH, False, has_fp16_weights=False)
        torch.manual_seed(0)
        return nn.Sequential(nn.Embedding(WIDTH, WIDTH), base, nn.Linear(WIDTH, WIDTH))

    def data(self):
        return list(TOKENS), list(TOKENS)

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch).flatten(0, 1), batch.flatten())

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.5)


@dataclass
class QLora(Quantized):
    folder: str = ""
    trains_norm: bool = False

    def base(self):
        import transformers

        config = transformers.BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=self.nested
        )
        return transformers.LlamaForCausalLM.from_pretrained(
            self.folder, quantization_config=config, device_map={"": self.device}, use_kernels=False
        )

    def model(self):
        import peft

        base = peft.prepare_model_for_kbit_training(self.base())
        torch.manual_seed(0)
        model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))
        base.model.norm.requires_grad_(self.trains_norm)
        return model.train()

    def loss(self, model, batch):
        return model(batch, labels=batch, use_cache=False).loss

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.5, momentum=0.5)


def save_llama(folder):
    import transformers

    config = transformers.LlamaConfig(
        vocab_size=WIDTH, hidden_size=WIDTH, intermediate_size=2 * WIDTH, num_hidden_layers=2, num_attention_heads=2
    )
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    return str(folder)


def train_plainly(task, steps, model=None):
    model = model or task.model().to("cpu")
    optimizer = task.optimizer([p for p in model.parameters() if p.requires_grad])
    for _ in range(steps):
        optimizer.zero_grad()
        task.loss(model, TOKENS).backward()
        optimizer.step()
    return model
