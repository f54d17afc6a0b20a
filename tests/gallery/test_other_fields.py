"""The gallery's examples for speech, text, recommendation and graphs, with tiny models and files that are written here."""

import math
import runpy

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from tests.gallery.harness import (
    EXAMPLES,
    STEPS,
    check_auto,
    check_kill,
    check_plain_loop,
    check_sharded,
    plain_loop,
    run_example,
)
from tests.support.command_line import weft_command
from tests.support.data.gallery_files import OPTIONS, write_files, write_lines

import weft
from weft.job.references import make_task_ref
from weft.job.task_loading import load_task

pytestmark = pytest.mark.full

INSTRUCTIONS = "fine_tune.py:InstructionTune"
SECOND_PATTERNS = {
    INSTRUCTIONS: "pipeline",
    "chat.py": "tensor",
    "recommender.py": "ps",
    "graphs.py": "localsgd",
}
#: Each worker has its own random numbers, so this subclass samples each group with a seed from its prompt.
SEEDED_GRPO = """
class Seeded(GRPO):
    def complete(self, model, prompts, mask, *, sample):
        if not sample:
            return super().complete(model, prompts, mask, sample=False)
        rows = []
        for group, ones in zip(prompts.split(self.group_size), mask.split(self.group_size)):
            with torch.random.fork_rng():
                torch.manual_seed(int(group.sum()))
                rows += super().complete(model, group, ones, sample=True)
        return pad_sequence(rows, batch_first=True, padding_value=self.tokenizer.eos_token_id)
"""


@pytest.fixture(scope="module", autouse=True)
def place(tmp_path_factory):
    libraries = ["peft", "jiwer", "soundfile", "scipy.signal", "torch_geometric", "trl.trainer.sft_trainer"]
    models = [f"transformers.models.{name}.modeling_{name}" for name in ("bert", "llama", "whisper")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HUB_OFFLINE", "1")
        patch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
        for library in libraries:
            pytest.importorskip(library)
        patch.chdir(tmp_path_factory.mktemp("gallery"))
        write_files()
        with weft.warm(libraries + models):
            yield


@pytest.mark.multiprocess
@pytest.mark.parametrize("name", [name for name in OPTIONS if name not in ("chat.py", "grpo.py")])
def test_example_equals_a_plain_loop_and_survives_a_kill(name, tmp_path):
    tolerance = 1e-6 if OPTIONS[name].get("model") == "llama" else 1e-8  # Llama computes its norms in float32
    truth = check_plain_loop(name, tmp_path, OPTIONS[name], tolerance=tolerance)
    check_kill(name, tmp_path, OPTIONS[name], truth=truth, dtype="float64")


@pytest.mark.multiprocess
def test_chat_equals_its_trainer_and_survives_a_kill(tmp_path):
    import transformers
    import trl

    batch = 44  # the whole training set, so that the order of the examples has no effect
    whole = {"per_device_train_batch_size": batch, "per_device_eval_batch_size": batch, "max_steps": STEPS}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trl, "SFTConfig", lambda config=trl.SFTConfig, **given: config(**given | whole, use_cpu=True))
        transformers.set_seed(42)
        trainer = load_task(make_task_ref(str(EXAMPLES / "chat.py"), OPTIONS["chat.py"])).trainer()
    untrained = trainer.evaluate()["eval_loss"]
    trainer.train()
    expected = trainer.evaluate()["eval_loss"]

    result = check_kill("chat.py", tmp_path, OPTIONS["chat.py"], batch=batch)
    assert abs(result.loss - expected) < 0.01 * abs(untrained - expected)


@pytest.mark.multiprocess
def test_grpo_equals_a_plain_loop_on_the_same_samples(tmp_path):
    (tmp_path / "seeded.py").write_text((EXAMPLES / "grpo.py").read_text() + SEEDED_GRPO)
    check_plain_loop(f"{tmp_path}/seeded.py:Seeded", tmp_path, OPTIONS["grpo.py"], batch=5, tolerance=1e-6)


@pytest.mark.multiprocess
def test_grpo_survives_a_kill(tmp_path):
    check_kill("grpo.py", tmp_path, OPTIONS["grpo.py"])


@pytest.mark.multiprocess
@pytest.mark.parametrize(("name", "pattern"), SECOND_PATTERNS.items())
def test_example_runs_under_its_second_pattern(name, pattern, tmp_path):
    result = run_example(name, tmp_path, OPTIONS[name], pattern=pattern)
    assert result.metrics
    assert all(map(math.isfinite, result.metrics.values()))


@pytest.mark.multiprocess
@pytest.mark.usefixtures("split_finely")
@pytest.mark.parametrize("name", OPTIONS)
def test_example_under_sharded_equals_allreduce(name, tmp_path):
    check_sharded(name, tmp_path, OPTIONS[name])


@pytest.mark.multiprocess
@pytest.mark.warm
def test_sparse_tables_under_sharded_get_the_advice_that_helps():
    done = weft_command("explain", str(EXAMPLES / "recommender.py"), "--workers", "2", "-p", "sharded", check=True)
    output = " ".join((done.stdout + done.stderr).split())
    assert "of the parameters. Use --pattern ps" in output
    assert "stages" not in output


@pytest.mark.multiprocess
@pytest.mark.parametrize("name", OPTIONS)
def test_example_trains_under_auto(name, tmp_path):
    check_auto(name, tmp_path, OPTIONS[name])


@pytest.mark.parametrize("name", OPTIONS)
def test_generated_data_fits_the_model(name):
    task = load_task(make_task_ref(str(EXAMPLES / name), OPTIONS[name] | {"data": ""}))
    collate = task.collate or torch.utils.data.default_collate
    train, validation = task.data()
    assert task.loss(task.model(), collate([train[0], validation[0]])).isfinite()


def test_recordings_become_mono_at_16_khz_and_must_fit_the_window(tmp_path):
    import soundfile

    recordings = runpy.run_path(EXAMPLES / "speech.py")["Recordings"]
    (tmp_path / "metadata.csv").write_text('file_name,transcription\na.flac,"Well, hello"\n')
    tone = np.sin(2 * np.pi * 440 * np.arange(44_100) / 44_100)
    soundfile.write(tmp_path / "a.flac", np.stack([0 * tone, tone], 1), 44_100)
    wave, text = recordings(tmp_path)[0]
    assert (wave.shape, abs(np.fft.rfft(wave)).argmax(), text) == ((16_000,), 440, "Well, hello")
    soundfile.write(tmp_path / "a.flac", np.zeros(31 * 8000), 8000)
    with pytest.raises(weft.ConfigError, match=r"a\.flac is longer"):
        recordings(tmp_path)


def test_instruction_tuned_exports_reproduce_the_validation_loss(tmp_path):
    import peft
    import transformers

    example = runpy.run_path(EXAMPLES / "fine_tune.py")
    result = run_example(INSTRUCTIONS, tmp_path / "run", OPTIONS[INSTRUCTIONS], cluster="inprocess")
    task = example["InstructionTune"](**OPTIONS[INSTRUCTIONS])
    batch = task.collate(task.data()[1])
    for merge, loader in [(False, peft.AutoPeftModelForCausalLM), (True, transformers.AutoModelForCausalLM)]:
        folder = str(tmp_path / loader.__name__)
        example["save_pretrained"](result.run_dir, folder, merge)
        assert loader.from_pretrained(folder)(**batch).loss.item() == pytest.approx(result.loss, rel=1e-5)


@pytest.mark.parametrize("has_template", [True, False])
def test_instruction_tuning_learns_only_the_completion(has_template):
    task = runpy.run_path(EXAMPLES / "fine_tune.py")["InstructionTune"]("llama", system="s")
    if not has_template:
        task.tokenizer.chat_template = None
    tokens, labels = task.encode("a b", "c d")
    assert "s a b" in task.tokenizer.decode(tokens[labels == -100])
    assert task.tokenizer.decode(labels[labels != -100]) == "c d [SEP]"


def policy_and_reference(name, tmp_path, **options):
    """Return a task, its model with a nonzero adapter, and a separate copy of the base model.

    The model is a GPT-2, whose dropout and absolute positions expose mistakes that Llama hides.
    """
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained("llama")
    vocabulary = {"vocab_size": len(tokenizer), "bos_token_id": 2, "eos_token_id": 3}
    config = transformers.GPT2Config(n_embd=16, n_layer=1, n_head=2, initializer_range=0.2, **vocabulary)
    torch.manual_seed(0)
    reference = transformers.GPT2LMHeadModel(config).eval()
    reference.generation_config = transformers.GenerationConfig(do_sample=True, top_p=0.3, repetition_penalty=2.0)
    reference.save_pretrained(tmp_path)
    tokenizer.save_pretrained(tmp_path)
    task = load_task(make_task_ref(str(EXAMPLES / name), OPTIONS[name] | {"model": str(tmp_path)} | options))
    model = task.model().double()
    for parameter in trainable(model):
        torch.nn.init.normal_(parameter, std=0.1)
    return task, model, reference.double()


def trainable(model):
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def log_probs(model, prompt, completion, temperature=1.0):
    """Score a completion token by token, without padding or masks."""
    values = []
    for k, token in enumerate(completion):
        logits = model(input_ids=torch.tensor([prompt + completion[:k]])).logits[0, -1]
        values.append((logits / temperature).log_softmax(0)[token])
    return torch.stack(values)


@pytest.mark.filterwarnings("ignore:fan_in_fan_out")
def test_dpo_loss_equals_the_formula_of_the_paper(tmp_path):
    task, model, reference = policy_and_reference("dpo.py", tmp_path, beta=0.3, system="", max_prompt_tokens=4)
    rows = [("a", "b c d", "e"), ("f g h i j", "k", "l m"), ("n o", "p", "q")]

    def log_ratio(prompt, completion):
        prompt = task.tokenizer.convert_tokens_to_ids([*prompt.split(), "[CLS]"])[-4:]
        completion = task.tokenizer.convert_tokens_to_ids([*completion.split(), "[SEP]"])
        return (log_probs(model, prompt, completion) - log_probs(reference, prompt, completion)).sum()

    margins = torch.stack([0.3 * (log_ratio(prompt, good) - log_ratio(prompt, bad)) for prompt, good, bad in rows])
    expected = -F.logsigmoid(margins).mean()
    batch = task.collate([(task.encode(prompt, good), task.encode(prompt, bad)) for prompt, good, bad in rows])
    loss = task.loss(model, batch)
    torch.testing.assert_close(loss, expected)
    torch.testing.assert_close(*(torch.autograd.grad(each, trainable(model)) for each in (loss, expected)))
    assert task.num_examples(batch) == 3
    assert task.evaluate(model, batch)["reward_accuracy"] == ((margins > 0).sum(), 3)


@pytest.mark.filterwarnings("ignore:fan_in_fan_out")
def test_grpo_gradient_equals_the_formula_of_the_paper(tmp_path):
    task, model, reference = policy_and_reference("grpo.py", tmp_path, beta=0.3, temperature=0.7)
    examples = [(task.encode("a"), "b c"), (task.encode("d e f g"), "h")]
    groups = [["b c [SEP]", "[SEP]", "b e e e e"], ["h [SEP]", "i j [SEP]", "h i j k [SEP]"]]
    rewards = torch.tensor([[1, 0, 2 / 7], [1, 0, 2 / 5]], dtype=torch.float64)

    objectives = []
    padded = []
    for (prompt, _), group, scores in zip(examples, groups, rewards, strict=True):
        for text, score in zip(group, scores, strict=True):
            tokens = task.tokenizer.convert_tokens_to_ids(text.split())
            padded.append(tokens + [task.tokenizer.eos_token_id] * (5 - len(tokens)))
            policy, frozen = (log_probs(each, prompt.tolist(), tokens, 0.7) for each in (model, reference))
            advantage = (score - scores.mean()) / (scores.std() + 1e-4)
            ratio = frozen.exp() / policy.exp()
            objectives.append((advantage * policy - 0.3 * (ratio - ratio.log() - 1)).mean())
    expected = -torch.stack(objectives).mean()

    task.complete = lambda *_, sample: torch.tensor(padded)
    batch = task.collate(examples)
    loss = task.loss(model, batch)
    torch.testing.assert_close(*(torch.autograd.grad(each, trainable(model)) for each in (loss, expected)))
    assert task.num_examples(batch) == 2


@pytest.mark.filterwarnings("ignore:fan_in_fan_out")
def test_grpo_samples_from_the_policy_that_it_scores(tmp_path):
    task, model, _ = policy_and_reference("grpo.py", tmp_path, temperature=0.7, max_completion_tokens=1)
    batch = task.collate([(task.encode("a"), ""), (task.encode("d e f g"), "")])
    prompts, mask = batch["prompts"][:1], batch["mask"][:1]  # the padded row
    samples = task.complete(model, prompts.repeat(4000, 1), mask.repeat(4000, 1), sample=True)
    tokens = torch.arange(len(task.tokenizer))[:, None]
    scored = task.token_log_probs(model, prompts.repeat(len(tokens), 1), mask.repeat(len(tokens), 1), tokens)
    frequencies = samples[:, 0].bincount(minlength=len(tokens)) / len(samples)
    assert (frequencies - scored[:, 0].exp()).abs().max() < 0.03


@pytest.mark.parametrize(("name", "metric"), [("dpo.py", "reward_accuracy"), ("grpo.py", "reward")])
def test_validation_metric_shows_learning(name, metric, tmp_path):
    rows = [f"{first} {second},a,b,a a a" for first in "cdefg" for second in "hijklm"]
    write_lines(tmp_path / "rows.csv", ["prompt,chosen,rejected,answer", *rows])

    def after(steps, lr):
        options = OPTIONS[name] | {"data": str(tmp_path / "rows.csv"), "lr": lr}
        task = load_task(make_task_ref(str(EXAMPLES / name), options))
        return plain_loop(task, steps, 12, torch.float32)[1][metric]

    assert after(steps=1, lr=0.0) < 0.4
    assert after(steps=25, lr=0.03) > 0.7
