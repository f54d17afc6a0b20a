"""Tasks whose datasets are random, stateful or faulty, or come from Hugging Face and WebDataset."""

from __future__ import annotations

import io
import json
import os
import random
import signal
import tarfile
import time
from pathlib import Path

import numpy as np
import torch
from tests.support.data.streaming_task import Watched
from tests.support.reference import Regression
from torch.utils.data import Dataset, default_collate

SIZES = [71, 7, 90, 25, 130, 22, 48, 40]  # 433 in all
MODULE_RNG = np.random.default_rng(0)


def noise():
    return 0.1 * (random.random() + float(np.random.randn()) + torch.randn(6, dtype=torch.float64))


class Noisy(Dataset):
    """Adds noise from all three global generators. Each loader process leaves a file in ``folder``."""

    def __init__(self, rows, folder=""):
        self.rows, self.folder, self.creator = rows, folder, os.getpid()

    def __len__(self):
        return len(self.rows)

    @property
    def in_loader(self):
        return os.getpid() != self.creator

    def __getitem__(self, index):
        if self.in_loader and self.folder:
            Path(self.folder, f"loader-{len(self)}-{self.creator}-{os.getpid()}").touch()
        x, y = self.rows[index]
        return x + self.noise(index), y

    def noise(self, index):
        return noise()


class OwnGenerators(Noisy):
    """Uses private generators, one of them in the module, and a counter."""

    def __init__(self, *args):
        super().__init__(*args)
        self.generators = {"python": random.Random(1), "torch": torch.Generator().manual_seed(2)}
        self.calls = 0

    def noise(self, index):
        self.calls += 1
        own = self.generators["python"].random() + torch.randn(6, generator=self.generators["torch"])
        return (own + MODULE_RNG.normal()) * min(1, self.calls / 500)


class Hidden(Noisy):
    def __init__(self, *args):
        super().__init__(*args)
        self.draws = iter(np.random.default_rng(0).normal(size=10_000).tolist())

    def noise(self, index):
        return next(self.draws)


class SharedFile(Noisy):
    """Seeks in one open file, whose offset forked processes would share."""

    def __init__(self, *args):
        super().__init__(*args)
        self.file = os.open(__file__, os.O_RDONLY)

    def noise(self, index):
        os.lseek(self.file, index, os.SEEK_SET)
        time.sleep(0.001)
        return os.read(self.file, 1)[0] / 255


class Curriculum(Noisy):
    scale = 1.0

    def noise(self, index):
        return self.scale * noise()


class Faulty(Noisy):
    """Fails at example 100, in the way that ``fault`` names."""

    fault = ""

    def noise(self, index):
        marker = Path(self.folder, "failed")
        if index == 100 and self.fault == "corrupt" and self.in_loader | marker.exists():
            marker.touch()
            raise ValueError("truncated image")
        if self.in_loader and self.fault == "unforkable":
            raise RuntimeError("this connection belongs to another process")
        if self.in_loader and index == 100 and self.fault.startswith("SIG") and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), getattr(signal, self.fault))
        return noise()


class Slow(Noisy):
    def noise(self, index):
        time.sleep(0.005)
        return noise()


DATASETS = {kind.__name__: kind for kind in (Noisy, OwnGenerators, Hidden, SharedFile, Curriculum, Faulty, Slow)}


class Augmenting(Regression):
    """With ``mixes``, collate samples too. With "Curriculum", training changes the dataset at one step."""

    def __init__(self, folder="", dataset="Noisy", mixes=False, fault=""):
        super().__init__()
        self.folder, self.dataset, self.mixes, self.fault = folder, dataset, mixes, fault
        self.calls = 0

    def data(self):
        train, test = super().data()
        self.train = DATASETS[self.dataset](train, self.folder)
        self.train.fault = self.fault
        return self.train, Noisy(torch.utils.data.ConcatDataset([test] * 8), self.folder)

    def collate(self, examples):
        x, y = default_collate(examples)
        return (x + noise() if self.mixes else x), y

    def loss(self, model, batch):
        self.calls += 1
        if self.dataset == "Curriculum" and self.calls == 7:
            self.train.scale = 5.0
        return super().loss(model, batch)


def loader_pids(folder, examples=211):
    """Return the PIDs of the loaders that read the dataset of that length, by worker PID."""
    found = {}
    for path in Path(folder).glob(f"loader-{examples}-*"):
        _, _, worker, loader = path.name.split("-")
        found.setdefault(int(worker), []).append(int(loader))
    return found


def write_streams(folder):
    """Write the IDs 0 to 432 into eight uneven shards, as JSON lines and as tar files."""
    folder.mkdir()
    for number, ids in enumerate(np.split(np.arange(sum(SIZES)), np.cumsum(SIZES)[:-1])):
        (folder / f"{number}.jsonl").write_text("".join(json.dumps({"id": int(each)}) + "\n" for each in ids))
        with tarfile.open(folder / f"{number}.tar", "w") as tar:
            for each in ids:
                member = tarfile.TarInfo(f"{each}.cls")
                member.size = len(str(each))
                tar.addfile(member, io.BytesIO(str(each).encode()))
    return str(folder)


class Library(Watched):
    """Trains on the files of ``write_streams``, and logs each example that is read or trained on."""

    def __init__(self, data: str, notebook: str, kind: str):
        super().__init__(data, notebook, n=sum(SIZES))
        self.kind = kind

    def data(self):
        if self.kind == "webdataset":
            import webdataset

            stream = webdataset.WebDataset(f"{self.source}/{{0..7}}.tar", shardshuffle=8).decode()
            return stream.map(lambda sample: self.read({"id": sample["cls"]})).shuffle(50), [{"id": 1}, {"id": 2}]

        import datasets

        files = sorted(map(str, Path(self.source).glob("*.jsonl")))
        stream = datasets.load_dataset("json", data_files=files, split="train", streaming=True, cache_dir=self.notebook)
        test = stream.take(9)
        stream = stream.map(self.read)
        if self.kind != "ordered":
            stream = stream.shuffle(seed=None if self.kind == "unseeded" else 0, buffer_size=20)
        if self.kind == "endless":
            stream = stream.repeat(None)
        return stream.skip(9) if self.kind == "skipping" else stream, test

    def notes(self):
        self.note("preflight")  # no worker calls this
        return {}

    def read(self, example):
        self.note("read", example["id"])
        return example

    def loss(self, model, batch):
        return super().loss(model, batch["id"])
