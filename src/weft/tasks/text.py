"""The byte-level language model of ``codelm``, trained on the user's files, which need not fit in memory.

The end of each file is used for validation.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Any, BinaryIO, ClassVar, Literal

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from weft.data import Shards
from weft.data.formats import Windows
from weft.data.tables.files import AUTO, CHUNK, RAW, check_encoding, identify, open_file, plain
from weft.errors import DataError
from weft.task import Defaults
from weft.tasks.codelm import LEARNED, VOCABULARY, ByteLM, entropy

HELD_OUT = 10  # the last tenth of each file is used for validation
HELD_OUT_MAX = 16 << 20  # maximum validation bytes across all files
SPLIT = 64  # shards per file, and so the maximum number of workers for one file


class Text(ByteLM):
    """Byte-level language modeling on text files of any size.

    Compressed files are decompressed, and UTF-16 is converted to UTF-8. Windows overlap by one byte, so every byte
    except the first is a target. An incomplete window at the end of a file is dropped.
    """

    defaults: ClassVar[Defaults] = Defaults(batch=32, epochs=None, steps=1000)

    def __init__(
        self,
        data: Annotated[str, "Text file to train on, or a quoted glob such as 'books/*.txt'."],
        size: Literal["tiny", "small", "medium", "large", "wire"] = "tiny",
        layers: int = 0,
        positions: Literal["learned", "rotary"] = LEARNED,
        seq_len: int = 0,
        lr: float = 3e-3,
        test_windows: int = 256,
        encoding: Annotated[
            str,
            (
                "Encoding of the text, which is converted to UTF-8. raw reads the bytes unchanged, and auto uses the "
                "byte-order mark."
            ),
        ] = AUTO,
        weight_decay: float = 0.01,
    ) -> None:
        super().__init__(size, layers, positions, seq_len, lr, test_windows, weight_decay=weight_decay)
        if encoding != RAW:
            check_encoding(encoding)
        self.paths, self.encoding = data, encoding

    def data(self) -> tuple[Any, TensorDataset]:
        files = Shards(self.paths).files()
        share = HELD_OUT_MAX // len(files)
        train = Windows(
            self.seq_len + 1, self.seq_len, end=lambda nbytes: nbytes - held_out(nbytes, share), encoding=self.encoding
        )
        return Shards(files, format=train, split=SPLIT), TensorDataset(self._test_windows(files, share))

    def notes(self) -> dict[str, float]:
        files = Shards(self.paths).files()
        counts = np.zeros(VOCABULARY, np.int64)
        for path in files:
            with self._opened(path) as (file, nbytes):
                file.seek(nbytes - held_out(nbytes, HELD_OUT_MAX // len(files)))
                while chunk := file.read(CHUNK):
                    counts += np.bincount(np.frombuffer(chunk, np.uint8), minlength=VOCABULARY)
        return {"unigram entropy of the held-out text (nats/byte)": entropy(counts)}

    def _test_windows(self, files: list[str], share: int) -> Tensor:
        """Return up to ``test_windows`` windows (N, seq_len + 1), spaced evenly over the validation text."""
        begins, sizes = [], []
        for path in files:
            with self._opened(path) as (_, nbytes):
                begins.append(nbytes - held_out(nbytes, share))
                sizes.append(nbytes)
        places = [
            (which, at)
            for which, (begin, nbytes) in enumerate(zip(begins, sizes))
            for at in range(begin, nbytes - self.seq_len, self.seq_len)
        ]
        if not places:
            raise DataError(
                f"{self.paths!r} has too little text for seq_len={self.seq_len}. The last tenth of each file is used "
                f"for validation, and at least one of these parts must be longer than {self.seq_len} bytes. Add more "
                "text, or use a smaller -t seq_len."
            )
        num = min(self.test_windows, len(places))
        chosen = [places[k * len(places) // num] for k in range(num)]
        windows = np.empty((num, self.seq_len + 1), np.uint8)
        for which in sorted({which for which, _ in chosen}):
            with self._opened(files[which]) as (file, _):
                for k, (_, at) in ((k, place) for k, place in enumerate(chosen) if place[0] == which):
                    file.seek(at)
                    windows[k] = np.frombuffer(file.read(self.seq_len + 1), np.uint8)
        return torch.from_numpy(windows)

    @contextmanager
    def _opened(self, path: str) -> Iterator[tuple[BinaryIO, int]]:
        """Yield a binary file with the uncompressed content of ``path``, together with its size in bytes.

        The content is converted to UTF-8, unless the encoding is "raw".
        """
        with open_file(path) as file:
            text = plain(file, path, identify(file, path, encoding=self.encoding))
            yield text, os.fstat(text.fileno()).st_size

    @staticmethod
    def _predict(model: Any, batch: Any) -> tuple[Tensor, Tensor]:
        # Training batches are a single tensor, but validation batches come from a TensorDataset as a sequence.
        return ByteLM._predict(model, [batch] if isinstance(batch, Tensor) else batch)


def held_out(nbytes: int, share: int) -> int:
    """Return how many bytes at the end of a file are reserved for validation: a tenth, but at most ``share``."""
    return min(nbytes // HELD_OUT, share)
