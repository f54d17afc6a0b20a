"""A task that fine-tunes a Llama from a ``save_pretrained`` folder, fully or with LoRA."""

import os
import signal
from pathlib import Path

import torch

import weft
from weft.resilience.intervals import SaveTimer


class PretrainedLlama(weft.Task):
    """Every step uses all four examples. If the file ``kill`` exists, one worker removes it and dies in step 2."""

    defaults = weft.Defaults(batch=4, steps=3)

    def __init__(self, folder: str = "", lora: bool = False, kill: str = ""):
        self.folder = folder
        self.lora = lora
        self.kill = kill

    def model(self):
        import transformers

        model = transformers.AutoModelForCausalLM.from_pretrained(self.folder, use_cache=False)
        if self.lora:
            import peft

            model = peft.get_peft_model(model, peft.LoraConfig(r=4))
        return model.train()

    def data(self):
        rows = list(torch.randint(256, (6, 8), generator=torch.Generator().manual_seed(0)))
        return rows[:4], rows[4:]

    def loss(self, model, batch):
        return model(input_ids=batch, labels=batch).loss

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=1e-4, eps=1e-4)  # a small eps would amplify rounding errors

    def schedule(self, optimizer, steps):
        SaveTimer.is_due = lambda self: True  # no option sets the snapshot interval, which may be minutes

        def factor(step):
            is_victim = torch.distributed.is_initialized() and torch.distributed.get_rank() == 1
            if step == 2 and is_victim and Path(self.kill).is_file():
                Path(self.kill).unlink()
                os.kill(os.getpid(), signal.SIGKILL)
            return 1.0

        return torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
