"""Shards that are read from a local folder and from its remote mirror."""

from __future__ import annotations

import gzip
import shutil
import zipfile
from pathlib import Path

import numpy as np
import pyarrow as pa
import torch
from tests.support.data.streaming import FORMATS, write_shards
from tests.support.data.table_files import spreadsheet

from weft.data import Shards
from weft.data.formats import Windows
from weft.data.shards import GROUP, MB
from weft.finished_run.difference import final_parameters

SIZES = [23, 40, 17]
PACKED = ("gz", "zst", "zip", "xlsx")
KINDS = (*FORMATS, "windows", "rebatched", *PACKED)


def pack(path, kind):
    data = path.read_bytes()
    if kind == "zip":
        with zipfile.ZipFile(path.with_suffix(".zip"), "w") as archive:  # only the archive shows the format
            archive.writestr(path.name, data)
    elif kind == "xlsx":
        path.with_suffix(".xlsx").write_bytes(
            spreadsheet([("id", "half"), *((k, k / 2) for k in range(len(data) // 20))])
        )
    else:
        packed = gzip.compress(data) if kind == "gz" else pa.compress(data, "zstd", asbytes=True)
        Path(f"{path}.{kind}").write_bytes(packed)


def mirrored(root, kind="npy", others="b", sizes=SIZES):
    """Write a dataset to root/a, and copy it with new modification times to the folders named in ``others``."""
    base = {"windows": "lines", "rebatched": "parquet"}.get(kind, kind if kind in FORMATS else "csv")
    write_shards(root / "a", sizes, base)
    for path in list((root / "a").iterdir()) if kind in PACKED else ():
        pack(path, kind)
        path.unlink()
    for name in others:
        shutil.copytree(root / "a", root / name, copy_function=shutil.copyfile)
    options = {"windows": {"format": Windows(8, 4)}, "rebatched": {"buffer_mb": 150 * GROUP / MB}}.get(kind, {})
    return Shards(root / "a" / "s*", mirrors=[root / name for name in others], **options)


def read_all(reader):
    records = reader.records(np.arange(len(reader)))
    return {name: list(records[name]) for name in records} if isinstance(records, dict) else records.tolist()


def assert_same_parameters(one, other):
    torch.testing.assert_close(final_parameters(one), final_parameters(other), rtol=0, atol=0)
