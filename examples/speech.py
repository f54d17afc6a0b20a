"""Speech recognition with Whisper, measured by the word error rate. Requires the `examples` extra.

    weft run examples/speech.py --workers 2
    weft run examples/speech.py --workers 2 --data recordings -t language=german

The folder has Hugging Face's AudioFolder layout: audio files, and a metadata.csv with the columns file_name and
transcription. Without --data, the model learns to name the sounds in generated clips.
"""

import random
from functools import cached_property
from pathlib import Path
from typing import Annotated

import jiwer
import numpy as np
import scipy.signal
import soundfile
import torch
import transformers
from torch.nn.utils.rnn import pad_sequence

import weft
from weft.data import Schema, Shards

SAMPLE_RATE = 16_000

transformers.logging.disable_progress_bar()


class Speech(weft.Task):
    defaults = weft.Defaults(batch=8, epochs=1)
    metric_goals = {"wer": "min"}

    def __init__(
        self,
        model: Annotated[str, "a multilingual Whisper on the Hugging Face hub, or a folder"] = "openai/whisper-tiny",
        data: Annotated[str, "a folder with audio files and metadata.csv; default: generated clips"] = "",
        language: str = "english",
        lr: Annotated[float | None, "default: 1e-5, or 6e-5 for the generated clips"] = None,
    ):
        self.source = model
        self.folder = data
        self.language = language
        self.seconds = 30 if data else 1
        default_lr = 1e-5 if data else 6e-5
        self.lr = default_lr if lr is None else lr

    @cached_property
    def tokenizer(self):
        return transformers.AutoTokenizer.from_pretrained(self.source, language=self.language, task="transcribe")

    @cached_property
    def extractor(self):
        return transformers.WhisperFeatureExtractor.from_pretrained(self.source)

    def model(self):
        model = transformers.WhisperForConditionalGeneration.from_pretrained(self.source, dtype=torch.float32)
        model.get_input_embeddings().requires_grad_(False)  # half of whisper-tiny's parameters
        # Whisper pads every clip to its window. A shorter window makes the generated clips fast enough for a CPU.
        positions = model.config.max_source_positions = 50 * self.seconds
        encoder = model.get_encoder()
        encoder.embed_positions = torch.nn.Embedding.from_pretrained(encoder.embed_positions.weight[:positions].clone())
        return model.train()

    def data(self):
        clips = Recordings(self.folder) if self.folder else [random_clip() for _ in range(400)]
        return tuple(torch.utils.data.random_split(clips, [0.9, 0.1], torch.Generator().manual_seed(0)))

    def collate(self, examples):
        waves, texts = map(list, zip(*examples, strict=True))
        window = self.seconds * SAMPLE_RATE
        audio = self.extractor(
            waves, sampling_rate=SAMPLE_RATE, max_length=window, return_attention_mask=True, return_tensors="pt"
        )
        tokens = self.tokenizer([f" {text}" for text in texts]).input_ids  # Whisper's texts start with a space
        labels = [torch.tensor(ids[1:]) for ids in tokens]  # the model adds the start token
        labels = pad_sequence(labels, batch_first=True, padding_value=-100)
        return {"audio": audio, "labels": labels, "texts": texts}

    def loss(self, model, batch):
        return model(**batch["audio"], labels=batch["labels"], use_cache=False).loss

    def evaluate(self, model, batch):
        tokens = model.generate(
            **batch["audio"], language=self.language, task="transcribe", max_length=10 * self.seconds
        )
        hypotheses = self.tokenizer.batch_decode(tokens, skip_special_tokens=True, clean_up_tokenization_spaces=False)
        return {"references": weft.PerExample(batch["texts"]), "hypotheses": weft.PerExample(hypotheses)}

    def summarise(self, totals):
        references = [self.tokenizer.basic_normalize(text) for text in totals["references"]]
        hypotheses = [self.tokenizer.basic_normalize(text) for text in totals["hypotheses"]]
        return {"wer": jiwer.wer(references, hypotheses)}

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=self.lr, betas=(0.9, 0.98))

    def schedule(self, optimizer, total_steps):
        return transformers.get_linear_schedule_with_warmup(optimizer, total_steps // 10, total_steps)


class Recordings(torch.utils.data.Dataset):
    """The (mono waveform, transcription) pairs of a folder."""

    def __init__(self, folder):
        table = Shards(Path(folder, "metadata.csv"), schema=Schema({"file_name": str, "transcription": str})).read()
        self.paths = [Path(folder, name) for name in table["file_name"]]
        self.texts = list(table["transcription"])
        for path in self.paths:
            if soundfile.info(path).duration > 30:
                raise weft.ConfigError(f"{path} is longer than Whisper's window of 30 seconds. Split it into clips.")

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        wave, rate = soundfile.read(self.paths[index], dtype="float32", always_2d=True)
        return scipy.signal.resample_poly(wave.mean(1), SAMPLE_RATE, rate), self.texts[index]


def random_clip():
    """Return a noisy waveform of up to three sounds, and their names."""
    time = np.arange(0, random.uniform(0.27, 0.33), 1 / SAMPLE_RATE)
    phase = 2 * np.pi * random.uniform(110, 140) * time
    sounds = {
        "buzz": scipy.signal.sawtooth(phase),
        "beep": np.sin(10 * phase),
        "noise": np.random.uniform(-1, 1, len(time)),
    }
    names = random.sample(list(sounds), random.randint(1, 3))
    wave = np.concatenate([sounds[name] * np.hanning(len(time)) for name in names])
    return np.random.normal(0.3 * wave, 0.001).astype(np.float32), " ".join(names)
