"""The arguments and subclasses that scripts commonly have, against the trainer's own ``train()``."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F
from tests.support.tiers import rest_soak
from tests.support.trainers import (  # noqa: F401
    Script,
    make_llama,
    make_tokenizer,
    make_trainer,
    train_alone,
    trainer_libraries,
    update_error,
)

import weft
from weft.finished_run.difference import final_parameters
from weft.testing import kill

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("strict_warnings")]


def subclass(**methods):
    """Return a constructor of a ``Trainer`` with these methods, which imports transformers when it is called."""

    def construct(*args, **kwargs):
        import transformers

        return type("Mine", (transformers.Trainer,), methods)(*args, **kwargs)

    return construct


def weighted_classes(self, model, inputs, return_outputs=False, num_items_in_batch=None):
    labels = inputs.pop("labels")
    outputs = model(**inputs)
    loss = F.cross_entropy(outputs.logits, labels, weight=torch.tensor([0.2, 1.0, 5.0]))
    return (loss, outputs) if return_outputs else loss


def annealed(self, model, inputs, return_outputs=False, num_items_in_batch=None):
    outputs = model(**inputs)
    strength = self.state.global_step / self.state.max_steps + (self.state.epoch or 0)
    loss = outputs.loss + strength * outputs.logits.square().mean()
    self.log({"strength": strength})
    return (loss, outputs) if return_outputs else loss


def summed_over_items(outputs, labels, num_items_in_batch):
    logits = outputs.logits[:, :-1].flatten(0, 1)
    return F.cross_entropy(logits, labels[:, 1:].flatten(), reduction="sum") / num_items_in_batch


def with_teacher(*args, **kwargs):
    def distilled(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        outputs = model(**inputs)
        loss = F.mse_loss(outputs.logits, self.teacher(**inputs).logits.detach())
        return (loss, outputs) if return_outputs else loss

    trainer = subclass(compute_loss=distilled)(*args, **kwargs)
    torch.manual_seed(1)  # otherwise the teacher would start with the student's weights
    trainer.teacher = type(trainer.model)(trainer.model.config).eval()
    return trainer


def with_model_init(model, args, **parts):
    return subclass()(args=args, model_init=lambda: make_llama(), **parts)


def batch_sampler_loader(self):
    dataset = self._remove_unused_columns(self.train_dataset)
    batches = torch.utils.data.BatchSampler(range(35, -1, -1), self.args.per_device_train_batch_size, False)
    return torch.utils.data.DataLoader(dataset, batch_sampler=batches, collate_fn=self.data_collator)


class LargeTensors(torch.utils.data.Dataset):
    """A dataset that deferred initialization would leave without values, and that has an unused field."""

    def __init__(self):
        self.tokens = torch.arange(36 * 10_000).view(36, -1) % 61 + 3

    def __len__(self):
        return 36

    def __getitem__(self, index):
        return {"input_ids": self.tokens[index, : 4 + index % 7].tolist(), "source": "web"}


def stream():
    return {"train_dataset": make_trainer("language").train_dataset.remove_columns("text").to_iterable_dataset()}


def lora():
    import peft

    return {"peft_config": peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")}


SCRIPTS = {
    "label smoothing": Script("language", label_smoothing_factor=0.2),
    "loss function": Script("language", extra=lambda: {"compute_loss_func": summed_over_items}),
    "class weights": Script("classification", subclass(compute_loss=weighted_classes)),
    "reads its position": Script("classification", subclass(compute_loss=annealed)),
    "teacher": Script("classification", with_teacher),
    "model_init": Script("language", with_model_init, seed=5),
    "drops the last batch": Script("classification", dataloader_drop_last=True, max_steps=-1, num_train_epochs=1.6),
    "sequential": Script("classification", train_sampling_strategy="sequential"),
    "own sampler": Script("classification", subclass(_get_train_sampler=lambda self, dataset: [3, 1, 4, 1, 5] * 4)),
    "own loader": Script("classification", subclass(get_train_dataloader=batch_sampler_loader)),
    "torch dataset": Script("language", extra=lambda: {"train_dataset": LargeTensors()}),
    "stream": Script("language", extra=stream),
    "own optimizer": Script("language", extra=lambda: {"optimizer_cls_and_kwargs": (torch.optim.SGD, {"lr": 0.1})}),
    "plateau": Script(
        "classification",
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs={"patience": 0, "threshold": 0.9},
        warmup_steps=0,
        eval_strategy="steps",
        eval_steps=2,
    ),
    "sft with checkpointing": Script("sft", activation_checkpointing=True, padding_free=True),
    "dpo with lora": Script("dpo", extra=lora),
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_trains_as_it_would_alone(name, tmp_path):
    task = SCRIPTS[name]
    result = weft.run(task, workers=2, cluster="inprocess", run_dir=tmp_path)
    trainer = train_alone(task, per_device_eval_batch_size=100)
    assert result.steps == trainer.state.global_step
    assert update_error(final_parameters(tmp_path), trainer) < 1e-4
    trainer.args.dataloader_drop_last = False  # Weft always evaluates the whole set
    assert result.loss == pytest.approx(trainer.evaluate()["eval_loss"], rel=1e-4)
    if name == "reads its position":
        assert "strength" not in result.metrics
        assert result.history()[3]["train_strength"] == pytest.approx(3 / 6 + 3 / 5)


def test_an_overridden_loss_is_trained_and_validated(tmp_path):
    class Doubled(Script):
        def loss(self, model, batch):
            return 2 * super().loss(model, batch)

    settings = {"cluster": "inprocess", "steps": 1}
    plain = weft.run(Script("classification"), run_dir=tmp_path / "plain", **settings)  # the first rate is 0
    doubled = weft.run(Doubled("classification"), run_dir=tmp_path / "doubled", **settings)
    assert (doubled.train_loss, doubled.loss) == pytest.approx((2 * plain.train_loss, 2 * plain.loss))
    assert doubled.metrics == plain.metrics


def test_a_mixture_of_experts_trains_without_a_warning(tmp_path):
    def with_experts(model, *args, **parts):
        import transformers
        import trl

        sizes = {name: getattr(model.config, name) for name in ("vocab_size", "hidden_size", "num_attention_heads")}
        config = transformers.MixtralConfig(intermediate_size=16, num_hidden_layers=1, num_key_value_heads=4, **sizes)
        return trl.SFTTrainer(transformers.MixtralForCausalLM(config), *args, **parts)

    result = weft.run(Script("sft", with_experts), workers=2, cluster="inprocess", steps=1, run_dir=tmp_path)
    assert result.history()[0]["train_aux_loss"] > 0


@pytest.mark.multiprocess
@pytest.mark.parametrize("seed", rest_soak([7, None]))
def test_random_masks_survive_a_restart(seed, tmp_path):
    def masking():
        import transformers

        tokenizer = make_tokenizer()
        tokenizer.mask_token = "w2"
        return {
            "data_collator": transformers.DataCollatorForLanguageModeling(tokenizer, mlm_probability=0.5, seed=seed)
        }

    task = Script("language", extra=masking, save_steps=2)
    weft.run(task, run_dir=tmp_path / "twin")
    weft.run(task, run_dir=tmp_path / "killed", faults=[kill(rank=0, step=4)], restarts=1)
    torch.testing.assert_close(
        final_parameters(tmp_path / "killed"), final_parameters(tmp_path / "twin"), atol=0, rtol=0
    )


def test_neftune_adds_noise_only_in_training():
    task = Script("language", neftune_noise_alpha=5.0)
    batch = [task.data()[0][0]]
    model = task.model()
    assert task.loss(model, task.collate(batch)) != task.loss(model, task.collate(batch))
    model.eval()
    assert task.loss(model, task.collate(batch)) == task.loss(model, task.collate(batch))
