"""A script for Hugging Face's Trainer, with independent features that a test switches on by name."""

import torch
import transformers as hf
from torch import nn

LOGGED = []

#: The arguments of each feature. Others are code in ``train``.
OPTIONS = {
    "accumulate": {"gradient_accumulation_steps": 2},
    "epochs": {"max_steps": -1, "num_train_epochs": 3},
    "log_epochs": {"logging_strategy": "epoch"},
    "eval_on_start": {"eval_on_start": True},
    "save_steps": {"save_strategy": "steps", "save_steps": 4},
    "save_limit": {"save_strategy": "steps", "save_steps": 2, "save_total_limit": 1},
    "save_best": {"save_strategy": "best", "save_total_limit": 2},
    "load_best": {"save_strategy": "steps", "save_steps": 2, "load_best_model_at_end": True, "save_total_limit": 2},
    "plateau": {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 0}},
    "cosine": {"lr_scheduler_type": "cosine", "warmup_steps": 3},
    "adafactor": {"optim": "adafactor"},
    "by_length": {"group_by_length": True}
    if hasattr(hf.TrainingArguments, "group_by_length")
    else {"train_sampling_strategy": "group_by_length"},
    "bf16": {"bf16": True},
    "neftune": {"neftune_noise_alpha": 5.0},
    "smoothing": {"label_smoothing_factor": 0.1},
    "count_tokens": {"include_num_input_tokens_seen": "all"},
    "tensorboard": {"report_to": ["tensorboard"]},
    "ignore_data_skip": {"ignore_data_skip": True},
    "restore_callbacks": {"restore_callback_states_from_checkpoint": True},
    "loader_workers": {"dataloader_num_workers": 1},
}
FEATURES = [*OPTIONS, "early_stopping", "average", "history", "masking", "model_init", "teacher", "twice", "subclass"]


class Patient(hf.EarlyStoppingCallback):
    def __init__(self, early_stopping_patience, early_stopping_threshold=0.3):
        super().__init__(early_stopping_patience, early_stopping_threshold)


class Average(hf.TrainerCallback):
    def on_train_begin(self, args, state, control, model, **kwargs):
        self.weights = {name: p.detach().clone() for name, p in model.named_parameters()}

    def on_step_end(self, args, state, control, model, **kwargs):
        for name, p in model.named_parameters():
            self.weights[name].lerp_(p.detach(), 0.2)


class History(hf.TrainerCallback):
    def __init__(self):
        self.epochs = 0
        self.steps = []

    def on_epoch_begin(self, *args, **kwargs):
        self.epochs += 1

    def on_step_begin(self, args, state, control, **kwargs):
        self.steps.append(state.global_step)

    def on_log(self, args, state, control, logs, **kwargs):
        LOGGED.append(dict(logs))


class Distilling(hf.Trainer):
    """Follows a teacher, which follows the model."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        outputs = model(**inputs)
        if model.training:
            for own, student in zip(self.teacher.parameters(), self.model.parameters(), strict=True):
                own.data.lerp_(student.data, 0.1)
        loss = outputs.loss + nn.functional.mse_loss(outputs.logits, self.teacher(**inputs).logits)
        return (loss, outputs) if return_outputs else loss


class Extended(hf.Trainer):
    def _load_from_checkpoint(self, checkpoint, model=None):
        super()._load_from_checkpoint(checkpoint, model)


def new_model():
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_hidden_layers": 1}
    return hf.BertForSequenceClassification(hf.BertConfig(vocab_size=16, max_position_embeddings=8, **sizes))


def collate(rows, rate):
    ids = nn.utils.rnn.pad_sequence([row["input_ids"] for row in rows], batch_first=True)
    if rate:
        ids = ids * (torch.rand(ids.shape) > rate)
    return {"input_ids": ids, "labels": torch.tensor([row["labels"] for row in rows])}


def arguments(output_dir="out", **options):
    fixed = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "per_device_train_batch_size": 4}
    fixed |= {"max_steps": 12, "learning_rate": 0.02, "logging_steps": 5, "save_strategy": "no"}
    return hf.TrainingArguments(output_dir, **fixed | options)


def examples(count=40):
    return [{"input_ids": torch.randint(1, 16, (3 + k % 5,)), "labels": k % 2} for k in range(count)]


def train(features):
    hf.set_seed(0)
    options = {"eval_strategy": "steps", "eval_steps": 2, "metric_for_best_model": "loss"}
    for name in features:
        options |= OPTIONS.get(name, {})
    callbacks = {"early_stopping": Patient(4), "average": Average(), "history": History()}
    callbacks = {name: each for name, each in callbacks.items() if name in features}
    kind = Distilling if "teacher" in features else Extended if "subclass" in features else hf.Trainer
    trainer = kind(
        **{"model_init": new_model} if "model_init" in features else {"model": new_model()},
        args=arguments(**options),
        train_dataset=examples(),
        eval_dataset=examples(8),
        data_collator=lambda rows: collate(rows, 0.3 if "masking" in features else 0),
        callbacks=list(callbacks.values()),
    )
    trainer.teacher = new_model().requires_grad_(False).eval() if "teacher" in features else None
    outputs = [list(trainer.train()) for _ in range(2 if "twice" in features else 1)]
    trainer.save_model("final")
    return {
        "outputs": outputs,
        "scores": trainer.evaluate(),
        "weights": trainer.model.state_dict(),
        "history": trainer.state.log_history,
        "best": trainer.state.best_model_checkpoint,
        "callbacks": {name: vars(each) for name, each in callbacks.items()},
        "logged": LOGGED,
        "random": torch.rand(()),
    }
