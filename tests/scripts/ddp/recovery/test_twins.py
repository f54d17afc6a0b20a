"""A killed script under --recover returns and writes what the same script does without the option."""

import importlib
import random
from functools import partial

import pytest
from tests.support.models.architectures import ARCHS, Zoo
from tests.support.scripts.recovered_scripts import AFTER_TRAINING, compare_with_twin

pytestmark = pytest.mark.multiprocess

FAMILIES = [*list(ARCHS)[: list(ARCHS).index("vit") + 1]]  # the others are not from transformers
CASES = 32  # of each framework


def script_of(framework):
    pytest.importorskip({"trainer": "transformers"}.get(framework, framework))
    return importlib.import_module(f"tests.scripts.ddp.recovery.{framework}_script")


@pytest.mark.parametrize(
    ("framework", "features", "kills"),
    [
        pytest.param("trainer", "load_best history teacher masking accumulate", [8], marks=pytest.mark.ci),
        pytest.param("lightning", "best plateau val_interval noise", [6, 10], marks=pytest.mark.ci),
        ("trainer", "early_stopping average eval_on_start tensorboard by_length", [2, 6, AFTER_TRAINING]),
        ("trainer", "subclass twice plateau", [17]),
        ("lightning", "swa top_two tensorboard batch_norm", [14]),
        ("lightning", "finetuning ema every_3", [8, 6]),
        ("lightning", "pruning twice", [9, 17, AFTER_TRAINING]),
        ("lightning", "tensorboard twice spectral_norm keyed", [8, 15]),
        ("lightning", "zero noise loader_workers", [11]),
    ],
)
def test_features(tmp_path, framework, features, kills):
    script = partial(script_of(framework).train, features.split())
    assert compare_with_twin(tmp_path, script, kills, save_every=3 if framework == "lightning" else 5) == ([], [])


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(CASES))
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_random_features(tmp_path, framework, seed):
    module = script_of(framework)
    generator = random.Random(f"{framework} {seed}")
    features = generator.sample(module.FEATURES, 5)
    while any(conflict <= set(features) for conflict in getattr(module, "CONFLICTS", ())):
        features = generator.sample(module.FEATURES, 5)
    kills = [generator.randint(2, 16) for _ in range(generator.choice([1, 1, 2]))]
    save_every = generator.randint(2, 7)
    print(f"CASE {features}, kills after {kills} steps, a checkpoint every {save_every}")

    differing, warnings = compare_with_twin(tmp_path, partial(module.train, features), kills, save_every)
    if {"masking", "loader_workers"} <= set(features) and differing:  # Trainer does not load the skipped batches
        assert any("returns another batch" in text for text in warnings)
        return
    if "twice" in features:  # the second call may replace the first call's files
        warnings = [text for text in warnings if "changed or disappeared" not in text]
    if "swa" in features and any("scheduler 0 could not" in text for text in warnings):  # the call had finished
        differing = [path for path in differing if "scheduler_state" not in path]
        warnings = [text for text in warnings if "scheduler 0 could not" not in text]
    assert (differing, warnings) == ([], [])


@pytest.mark.soak
@pytest.mark.parametrize("family", FAMILIES)
def test_transformers_families(tmp_path, family):
    module = script_of("trainer")
    task = Zoo(family)
    task.model()  # imports the family once

    def script():
        module.hf.set_seed(0)
        train, validation = task.data()
        args = module.arguments(max_steps=8, save_strategy="steps", save_steps=3, remove_unused_columns=False)
        trainer = module.hf.Trainer(task.model(), args, task.collate, train, validation)
        return list(trainer.train()), trainer.evaluate(), trainer.model.state_dict(), trainer.state.log_history

    assert compare_with_twin(tmp_path, script, [7], save_every=4) == ([], [])


@pytest.mark.soak
@pytest.mark.parametrize("method", ["dpo", "grpo"])
def test_trl(tmp_path, method):
    trl = pytest.importorskip("trl")
    import datasets
    import tokenizers
    import transformers as hf

    kind = trl.DPOTrainer if method == "dpo" else trl.GRPOTrainer
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(k): k for k in range(16)}, "2"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_hidden_layers": 1}
    config = hf.LlamaConfig(vocab_size=16, pad_token_id=0, eos_token_id=1, **sizes)
    options = {"use_cpu": True, "bf16": False, "report_to": [], "disable_tqdm": True, "save_strategy": "no"}
    options |= {"max_steps": 10, "logging_steps": 4, "learning_rate": 0.01, "per_device_train_batch_size": 2}

    def count_sevens(completions, **kwargs):
        return [float(text.count("7")) for text in completions]

    def script():
        hf.set_seed(0)
        rows = [{"prompt": f"{3 + k % 7} {3 + k // 7}", "chosen": " 7", "rejected": f" {8 + k % 5}"} for k in range(48)]
        if method == "dpo":  # the reference model follows the policy
            second = hf.LlamaForCausalLM(config)
            args = trl.DPOConfig("out", sync_ref_model=True, ref_model_sync_steps=2, **options)
        else:  # each generation serves two steps
            second = count_sevens
            args = trl.GRPOConfig("out", num_generations=2, num_iterations=2, max_completion_length=4, **options)
        data = {"train_dataset": datasets.Dataset.from_list(rows), "processing_class": tokenizer}
        trainer = kind(hf.LlamaForCausalLM(config), second, args=args, **data)
        return trainer.train().training_loss, trainer.model.state_dict(), trainer.state.log_history

    assert compare_with_twin(tmp_path, script, [8], save_every=5) == ([], [])


@pytest.mark.parametrize("kill_at", [9, AFTER_TRAINING])
def test_sentence_transformers(tmp_path, capfd, kill_at):
    """Its loss holds the DDP wrapper, its batch sampler needs the epoch, and its model card has evaluators as keys."""
    st = pytest.importorskip("sentence_transformers")
    import datasets
    import tokenizers
    import transformers as hf
    from sentence_transformers.sentence_transformer import evaluation, losses

    base = str(tmp_path / "base")
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(k): k for k in range(16)}, "2"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    hf.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0").save_pretrained(base)
    script_of("trainer").new_model().bert.save_pretrained(base)
    pairs = {
        "anchor": [f"{k % 7} {k // 7} 8" for k in range(40)],
        "positive": [f"9 {k % 7} {k // 7}" for k in range(40)],
    }
    options = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "save_strategy": "no"}
    options |= {"per_device_train_batch_size": 4, "batch_sampler": "no_duplicates", "learning_rate": 0.02}
    options |= {"max_steps": 12, "logging_steps": 4, "eval_strategy": "steps", "eval_steps": 3}

    def new_evaluator(name):
        return evaluation.EmbeddingSimilarityEvaluator(*pairs.values(), list(range(40)), name=name, write_csv=False)

    def script():
        hf.set_seed(0)
        model = st.SentenceTransformer(base, device="cpu", local_files_only=True)
        new_evaluator("before")(model)
        trainer = st.SentenceTransformerTrainer(
            model,
            st.SentenceTransformerTrainingArguments("out", **options),
            datasets.Dataset.from_dict(pairs),
            loss=losses.MatryoshkaLoss(model, losses.MultipleNegativesRankingLoss(model), [8, 4]),
            evaluator=new_evaluator("during"),
        )
        loss = trainer.train().training_loss
        card = model.model_card_data
        scores = {evaluator.name: each for evaluator, each in card.eval_results_dict.items()}
        return loss, model.state_dict(), trainer.state.log_history, card.training_logs, scores

    assert compare_with_twin(tmp_path, script, [kill_at], save_every=6) == ([], [])
    assert "weft: warning" not in capfd.readouterr().err
