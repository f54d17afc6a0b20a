"""How a trainer's arguments, callbacks and overrides become a run's settings or errors."""

from __future__ import annotations

import dataclasses
import functools
import pickle

import pytest
import torch
from tests.support.trainers import Script, make_llama, make_trainer, trainer_libraries  # noqa: F401

import weft
from weft.config import KEEP_ALL
from weft.driver.request import make_config
from weft.driver.resume_request import resized_config, resumed_config
from weft.errors import Incompatible, TaskError
from weft.job.layouts import Layout, in_layout, layout_flags
from weft.job.task_defaults import apply_task_defaults, task_for
from weft.patterns.registry import pattern_of
from weft.trainer import support

pytestmark = pytest.mark.full

EVALUATING = {"eval_strategy": "epoch", "save_strategy": "epoch"}


def completed(task, pattern="allreduce", options=None, workers=2, batch=None, **settings):
    config = make_config(task, pattern, "local", {}, options or {}, batch, workers, partition="shuffle", **settings)
    return apply_task_defaults(config, task_for(config))[0]


def effective(config):
    pattern = pattern_of(config)
    options = dataclasses.asdict(pattern.step_options) | {"microbatches": getattr(pattern, "microbatches", None)}
    return {name: getattr(config, name) for name in config.__struct_fields__} | options


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({}, {"batch": 8, "steps": 6, "accumulate": 2, "clip_norm": 0.5, "seed": 42, "device": "cpu", "eval_batch": 3}),
        ({}, {"save_every": 500, "keep": KEEP_ALL, "eval_every": 0, "keep_best": "", "autocast": "none", "track": ""}),
        ({"max_steps": -1, "num_train_epochs": 2}, {"steps": None, "epochs": 2}),
        ({"max_steps": -1, "num_train_epochs": 0.25}, {"steps": 2}),  # of 5 per epoch, rounded up
        ({"accelerator_config": {"split_batches": True}}, {"batch": 4, "accumulate": 1}),
        ({"bf16": True, "use_cpu": False, "tf32": True}, {"autocast": "bf16", "device": "auto"}),
        ({"fp16": True, "max_grad_norm": 0, "seed": 7}, {"autocast": "fp16", "clip_norm": None, "seed": 7}),
        ({"activation_checkpointing": True, "torch_compile": True}, {"recompute": True, "compile": True}),
        ({"save_steps": 0.5, "save_total_limit": 2}, {"save_every": 3, "keep": 2}),
        ({"save_strategy": "no", "eval_strategy": "steps", "eval_steps": 4}, {"save_every": 0, "eval_every": 4}),
        (EVALUATING | {"dataloader_drop_last": True}, {"save_every": 4, "eval_every": 4}),
        (EVALUATING | {"load_best_model_at_end": True}, {"eval_every": 5, "keep_best": "loss:min"}),
        (EVALUATING | {"metric_for_best_model": "eval_accuracy"}, {"keep_best": "accuracy:max"}),
        ({"report_to": "tensorboard"}, {"track": "tensorboard"}),
    ],
)
def test_arguments_become_settings(arguments, expected):
    values = effective(completed(Script("classification", **arguments)))
    assert {name: values[name] for name in expected} == expected


def test_early_stopping_monitors_a_metric_of_a_named_set():
    import transformers

    def extra():
        rows = make_trainer("classification").eval_dataset
        return {"eval_dataset": {"a": rows, "a_b": rows}, "callbacks": [transformers.EarlyStoppingCallback(4, 0.1)]}

    config = completed(Script("classification", extra=extra, metric_for_best_model="eval_a_b_accuracy", **EVALUATING))
    assert config.stop_early == "a_b/accuracy:max:patience=4:min_delta=0.1"


def test_the_users_settings_win_even_if_they_are_wefts_defaults():
    arguments = {"bf16": True, "activation_checkpointing": True, "report_to": "tensorboard", "seed": 7}
    task = Script("classification", load_best_model_at_end=True, **arguments, **EVALUATING)
    options = {"clip_norm": None, "autocast": "none", "recompute": False, "accumulate": 1}
    settings = {"batch": 6, "steps": 2, "seed": 0, "eval_every": 0, "keep": 3, "keep_best": ""}
    values = effective(completed(task, options=options, save_every="auto", track="none", **settings))
    expected = options | settings | {"save_every": None, "track": ""}
    assert {name: values[name] for name in expected} == expected


@pytest.mark.parametrize(
    ("pattern", "workers", "expected"),
    [
        ("sharded", 4, {"batch": 16, "accumulate": 2}),
        ("tensor", 2, {"batch": 8, "accumulate": 4}),
        ("pipeline", 2, {"batch": 8, "accumulate": 1, "microbatches": 4}),
        ("localsgd", 2, {"batch": 8, "accumulate": 2}),
        ("auto", 3, {"batch": 12, "accumulate": 2}),
        (weft.AllReduce(), 2, {"batch": 8, "accumulate": 2}),
        (weft.LocalSGD(every=2), 2, {"batch": 8, "accumulate": 2}),
    ],
    ids=str,
)
def test_every_layout_gets_the_batch_of_torchrun_and_the_scripts_micro_batches(pattern, workers, expected):
    values = effective(completed(Script("classification"), pattern, workers=workers))
    assert {name: values[name] for name in (*expected, "clip_norm")} == expected | {"clip_norm": 0.5}


def test_a_resume_keeps_the_batch_and_the_options():
    config = completed(Script("classification"))
    alone = effective(resized_config(config, 1))
    assert (alone["batch"], alone["accumulate"]) == (8, 4)
    mesh = completed(Script("classification"), "mesh", {"data": 2, "pipeline": 2}, workers=4)
    assert effective(resized_config(mesh, 2))["microbatches"] == 8
    moved, _ = resumed_config(
        config, "local", Script("classification", max_grad_norm=9.0), "sharded", {}, {"workers": 4}
    )
    values = effective(apply_task_defaults(moved, task_for(moved))[0])
    assert (values["batch"], values["accumulate"], values["clip_norm"]) == (8, 1, 0.5)


def test_the_seed_chooses_the_initial_weights_and_the_adapter():
    def weights(seed):
        model = task_for(completed(Script("sft_lora"), seed=seed)).model()
        return [next(p for name, p in model.named_parameters() if part in name) for part in ("embed", "lora_A")]

    assert all(map(torch.equal, weights(None), weights(42)))
    assert not any(map(torch.equal, weights(1), weights(2)))


def test_the_flags_of_a_layout_with_idle_hosts_keep_the_batch():
    config = completed(Script("classification"), "auto", workers=4)
    on_one_host = in_layout(config, Layout("one host", "allreduce", 2, idle=(1,)), hosts=[2, 2])
    assert layout_flags(on_one_host) == "--pattern allreduce --workers 2 --batch 16"


def test_a_pattern_without_clipping_rejects_it():
    with pytest.raises(Incompatible, match="max_grad_norm=0"):
        completed(Script("classification"), "federated")
    assert completed(Script("classification", max_grad_norm=0), "federated").batch == 4


def test_every_argument_has_exactly_one_treatment():
    import transformers

    groups = (support.MAPPED, support.DELEGATED, support.IRRELEVANT, support.REJECTED)
    listed = [name for group in (*groups, support.RECOMPUTE_OPTIONS, support.COMPILE_OPTIONS) for name in group]
    assert len(listed) == len(set(listed))
    assert {field.name for field in dataclasses.fields(transformers.TrainingArguments)} <= set(listed)


def test_an_unknown_argument_must_keep_its_default(monkeypatch):
    monkeypatch.setattr(support, "IRRELEVANT", set(support.IRRELEVANT) - {"logging_steps", "disable_tqdm"})
    Script("classification", disable_tqdm=None).data()  # which the arguments replace with False
    with pytest.raises(Incompatible, match=r"logging_steps .* does not know it"):
        Script("classification", disable_tqdm=None, logging_steps=7).data()


@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        ("classification", {"push_to_hub": True}),  # before a repository is created, which would fail offline
        ("classification", {"deepspeed": "missing.json"}),
        ("classification", {"fsdp": True}),
        ("classification", {"eval_on_start": True}),
        ("classification", {"optim": "adalomo"}),
        ("classification", {"torch_compile_mode": "max-autotune"}),
        ("classification", {"activation_checkpointing_kwargs": {"offload": True}}),
        ("sft", {"activation_offloading": True}),
        ("dpo", {"precompute_ref_log_probs": True}),
    ],
    ids=lambda value: value if isinstance(value, str) else next(iter(value)),
)
def test_unsupported_arguments_are_rejected_by_name(kind, arguments):
    with pytest.raises(Incompatible, match=f"argument {next(iter(arguments))} is not supported, because"):
        Script(kind, **arguments).data()


def test_all_unsupported_arguments_are_named_at_once():
    with pytest.raises(Incompatible, match=r"(?s)eval_on_start.*push_to_hub"):
        Script("language", push_to_hub=True, eval_on_start=True).data()


def test_code_that_weft_would_not_run_is_rejected_by_name():
    import transformers

    class Stepping(transformers.Trainer):
        def training_step(self, *args, **kwargs):
            return super().training_step(*args, **kwargs)

    class Freezing(transformers.TrainerCallback):
        pass

    class Patched(Script):
        def trainer(self):
            trainer = super().trainer()
            trainer.evaluate = print
            return trainer

    for name, task in {
        "Stepping.training_step": Script("language", Stepping),
        "callback Freezing": Script("language", extra=lambda: {"callbacks": [Freezing()]}),
        "callback SyncRefModelCallback": Script("dpo", sync_ref_model=True),
        "trainer.evaluate": Patched("language"),
    }.items():
        with pytest.raises(Incompatible, match=f"{name} is not supported.*weft launch"):
            task.data()

    optimizer = torch.optim.SGD([torch.zeros(1)])
    with pytest.raises(Incompatible, match="optimizer_cls_and_kwargs"):
        Script("language", extra=lambda: {"optimizers": (optimizer, None)}).data()


def test_grpo_is_rejected():
    import trl
    from tests.support.trainers import make_rows, make_tokenizer

    class Grpo(weft.TrainerTask):
        def trainer(self):
            args = trl.GRPOConfig(bf16=False)
            rows = make_rows(8, 0, prompt=4)
            return trl.GRPOTrainer(make_llama(), len, args, train_dataset=rows, processing_class=make_tokenizer())

    with pytest.raises(Incompatible, match="weft launch"):
        Grpo().data()


def test_mistakes_in_the_method_are_explained():
    import transformers

    class Training(Script):
        def trainer(self):
            super().trainer().train()

    class Caching(weft.TrainerTask):
        network = functools.cached_property(lambda self: make_llama())

        def trainer(self):
            return transformers.Trainer(self.network, transformers.TrainingArguments(), train_dataset=[{}])

    class Forgetting(weft.TrainerTask):
        def trainer(self):
            pass

    with pytest.raises(TaskError, match="Return the trainer before those calls"):
        Training("language").data()
    with pytest.raises(TaskError, match="returned NoneType"):
        Forgetting().data()
    task = Caching()
    task.data()
    with pytest.raises(TaskError, match="uses the same model in every call"):
        task.model()


def test_other_data_does_not_get_the_trainers_sampler():
    class Shorter(Script):
        def data(self):
            return super().data()[0].select(range(10)), None

    assert Shorter("language", data_seed=None).train_sampler([]) is None
    with pytest.raises(Incompatible, match="override train_sampler too"):
        Shorter("language").train_sampler([])


def test_the_model_can_be_built_before_the_data():
    task = Script("language")
    model = task.model()
    task.data()
    assert task.current_trainer.model is model


def test_building_leaves_no_trace(tmp_path):
    """``datasets.map`` names its cache by a pickle of the task, if its function uses that."""
    task = Script("dpo", output_dir=str(tmp_path / "unused"))
    before = pickle.dumps(task)
    task.data()
    task.model()
    assert pickle.dumps(task) == before
    assert not list(tmp_path.iterdir())


def test_the_trainers_lists_and_counters_do_not_grow():
    task = Script("dpo")
    examples, _ = task.data()
    model = task.model()
    for _ in range(2):
        task.loss(model, task.collate([examples[0], examples[1]]))
        task.evaluate(model.eval(), task.collate([examples[2]]))
        model.train()
    trainer = task.current_trainer
    assert not any([trainer._total_train_tokens, trainer.state.log_history, *trainer._metrics.values()])
