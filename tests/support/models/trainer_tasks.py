"""``TrainerTask`` files for commands."""

import datasets
import torch
import trl
from tests.support.trainers import Script

import weft

AT_IMPORT = trl.SFTConfig(use_cpu=True)  # as in a script that has moved only its trainer into the task


class Named(Script):
    def __init__(self, kind: str = "sft", learning_rate: float = 0.01, use_cpu: bool = True, output_dir: str = ""):
        super().__init__(
            kind, learning_rate=learning_rate, use_cpu=use_cpu, output_dir=output_dir or None, save_steps=2
        )

    def trainer(self):
        trainer = super().trainer()
        assert not torch.distributed.is_initialized()
        return trainer

    def loss(self, model, batch):
        trainer = self.current_trainer
        assert trainer.args.device == trainer.accelerator.device == self.device
        return super().loss(model, batch)


class FromFolder(weft.TrainerTask):
    """The script of the guide, for a model and its tokenizer in ``folder``."""

    def __init__(self, folder: str, length: int = 8, bf16: bool = False, dpo: bool = False):
        self.folder = folder
        self.length = length
        self.bf16 = bf16
        self.dpo = dpo

    def trainer(self):
        texts = ["".join(f"w{3 + (k + 7 * n) % 50} " for n in range(self.length)) for k in range(64)]
        arguments = {"per_device_train_batch_size": 1, "max_steps": 2, "bf16": self.bf16, "pad_to_multiple_of": None}
        if self.dpo:
            pairs = datasets.Dataset.from_dict({"prompt": texts, "chosen": texts, "rejected": texts[::-1]})
            return trl.DPOTrainer(self.folder, args=trl.DPOConfig(**arguments), train_dataset=pairs)
        rows = datasets.Dataset.from_dict({"text": texts})
        return trl.SFTTrainer(self.folder, trl.SFTConfig(**arguments), train_dataset=rows)
