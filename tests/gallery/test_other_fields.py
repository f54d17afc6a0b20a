"""The gallery's examples for speech, text, recommendation and graphs, with tiny models and files that are written here."""

import math
import runpy

import numpy as np
import pytest
import torch
from tests.gallery.harness import EXAMPLES, check_kill, check_plain_loop, run_example
from tests.support.gallery_files import OPTIONS, write_files

import weft
from weft.job.references import make_task_ref
from weft.job.task_loading import load_task

pytestmark = pytest.mark.full

INSTRUCTIONS = "fine_tune.py:InstructionTune"
SECOND_PATTERNS = {
    "speech.py": "sharded",
    "embeddings.py": "sharded",
    INSTRUCTIONS: "pipeline",
    "recommender.py": "ps",
    "graphs.py": "localsgd",
}


@pytest.fixture(scope="module", autouse=True)
def place(tmp_path_factory):
    libraries = ["peft", "jiwer", "soundfile", "scipy.signal", "torch_geometric"]
    models = [f"transformers.models.{name}.modeling_{name}" for name in ("bert", "llama", "whisper")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HUB_OFFLINE", "1")
        for library in libraries:
            pytest.importorskip(library)
        patch.chdir(tmp_path_factory.mktemp("gallery"))
        write_files()
        with weft.warm(libraries + models):
            yield


@pytest.mark.multiprocess
@pytest.mark.parametrize("name", OPTIONS)
def test_example_equals_a_plain_loop_and_survives_a_kill(name, tmp_path):
    tolerance = 1e-6 if name == INSTRUCTIONS else 1e-8  # Llama computes its norms and its loss in float32
    truth = check_plain_loop(name, tmp_path, OPTIONS[name], tolerance=tolerance)
    check_kill(name, tmp_path, OPTIONS[name], truth=truth, dtype="float64")


@pytest.mark.multiprocess
@pytest.mark.parametrize(("name", "pattern"), SECOND_PATTERNS.items())
def test_example_runs_under_its_second_pattern(name, pattern, tmp_path):
    result = run_example(name, tmp_path, OPTIONS[name], pattern=pattern)
    assert result.metrics
    assert all(map(math.isfinite, result.metrics.values()))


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
