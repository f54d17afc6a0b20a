"""The storage half of a stand-in host for bench/scale.py: the real protocol and message sizes, without tensors.

The state is that of `sharded` with Adam in float32. The hosts must share the launcher's file system, on which they
write sparse files of zeros. In the functions, ``call(op, **args)`` calls the launcher as a worker does.

    layout = CheckpointLayout(llama_shapes(), world)
    keeper = StandInKeeper(layout)                 # on each host, keeper(**args) answers a "keeper" call
    sequence = begin(call, to_disk)                # on rank 0, which gets 0 if the snapshot is skipped
    write(call, layout, sequence, rank)            # then on every rank
    commit(call, layout, sequence, step, to_disk)  # then on rank 0
    load(call, rank, job.resume_from)              # on every rank, at a restart or a resume
"""

from __future__ import annotations

import math
import zlib
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import msgspec

from weft import events
from weft.clusters.gateway import Call
from weft.config import COMMON_PART
from weft.resilience.checkpoint_files import PIECE_BYTES
from weft.resilience.checkpoint_folder import Manifest, Part
from weft.resilience.checkpoint_header import CRC32, OFFSETS, STATE, encode_header
from weft.resilience.inventory import MAX_REREAD_BYTES
from weft.resilience.slice_index import apply_cuts

Shapes = dict[str, tuple[int, ...]]

MOMENTS = ("exp_avg", "exp_avg_sq")
RANDOM_WORDS = 1408  # of a rank's Python and NumPy generators
STEPS_PART = f"slices-0-{'f' * 16}"  # Adam's step counts, which every host has


def llama_shapes(layers: int = 80, width: int = 8192) -> Shapes:
    """Return the shapes of a Llama's parameters, by default those of the 70B model."""
    hidden = width * 7 // 2
    block = {
        "self_attn.q_proj": (width, width),
        "self_attn.k_proj": (width // 8, width),
        "self_attn.v_proj": (width // 8, width),
        "self_attn.o_proj": (width, width),
        "mlp.gate_proj": (hidden, width),
        "mlp.up_proj": (hidden, width),
        "mlp.down_proj": (width, hidden),
        "input_layernorm": (width,),
        "post_attention_layernorm": (width,),
    }
    shapes: Shapes = {"model.embed_tokens.weight": (32000, width)}
    shapes |= {f"model.layers.{k}.{name}.weight": shape for k in range(layers) for name, shape in block.items()}
    return shapes | {"model.norm.weight": (width,), "lm_head.weight": (32000, width)}


class CheckpointLayout:
    """The files that ``world`` ranks write for parameters with the given ``shapes``."""

    def __init__(self, shapes: Shapes, world: int, per_host: int = 8) -> None:
        self.shapes = shapes
        self.world = world
        self.per_host = per_host

    def names_of(self, rank: int) -> list[str]:
        names = [f"slices-{rank}-{rank:016x}"]
        if rank % self.per_host == 0:
            names.append(STEPS_PART)
        if rank == 0:
            names.append(COMMON_PART)
        return names

    @cached_property
    def parts(self) -> list[Part]:
        """The entries that rank 0 gathers. All shards get the size of the first."""
        first, steps, common = (self.file(name)[0] for name in self.names_of(0))
        shards = [
            msgspec.structs.replace(first, name=self.names_of(rank)[0], cuts=[((0, rank, self.world),)])
            for rank in range(self.world)
        ]
        return [common, steps, *shards]

    def file(self, name: str) -> tuple[Part, bytes]:
        """Return the entry and the header of a file."""
        if name == COMMON_PART:
            generators: Shapes = {f"host_random.{rank}": (RANDOM_WORDS,) for rank in range(self.world)}
            tree = self._tree() | {"host_random": [{"$tensor": key} for key in generators]}
            return _file_of_zeros(name, generators, STATE, tree)
        if name == STEPS_PART:
            cuts: Any = ()
            whole: Shapes = {f"optimizer.{key}.step": () for key in self.shapes}
        else:
            cuts = ((0, int(name.split("-")[1]), self.world),)
            whole = {f"model.{key}": shape for key, shape in self.shapes.items()}
            whole |= {f"optimizer.{key}.{each}": shape for key, shape in self.shapes.items() for each in MOMENTS}
        offsets, sizes = zip(*(apply_cuts(shape, cuts) for shape in whole.values()), strict=True)
        tensors = dict(zip(whole, sizes, strict=True))
        return _file_of_zeros(name, tensors, OFFSETS, offsets, keys=(min(whole), max(whole)), cuts=[cuts])

    def _tree(self) -> dict[str, Any]:
        def sliced(key: str, shape: tuple[int, ...]) -> dict[str, Any]:
            return {"$sliced": key, "shape": shape, "dtype": "F32"}

        states = {}
        for key, shape in self.shapes.items():
            states[key] = {each: sliced(f"optimizer.{key}.{each}", shape) for each in MOMENTS}
            states[key]["step"] = sliced(f"optimizer.{key}.step", ())
        return {
            "model": {key: sliced(f"model.{key}", shape) for key, shape in self.shapes.items()},
            "optimizer": {"state": states, "param_groups": [{"lr": 1e-4, "params": list(self.shapes)}]},
            "exchange": {},
        }


def _file_of_zeros(name: str, shapes: Shapes, kind: str, value: Any, **fields: Any) -> tuple[Part, bytes]:
    sizes = {key: 4 * math.prod(shape) for key, shape in shapes.items()}
    metadata = {CRC32: "".join(map(_checksums_of_zeros, sizes.values())), kind: msgspec.json.encode(value).decode()}
    header = encode_header(((key, "F32", shape, sizes[key]) for key, shape in shapes.items()), metadata)
    nbytes = len(header) + sum(sizes.values())
    return Part(name=name, bytes=nbytes, header_bytes=len(header), header_crc32=zlib.crc32(header), **fields), header


@cache
def _checksums_of_zeros(nbytes: int) -> str:
    if nbytes <= PIECE_BYTES:
        return f"{zlib.crc32(bytes(nbytes)):08x}" if nbytes else ""
    return "".join(_checksums_of_zeros(min(PIECE_BYTES, nbytes - start)) for start in range(0, nbytes, PIECE_BYTES))


class StandInKeeper:
    """Answers the launcher as a ``KeeperProcess`` does, but keeps only the names of its files."""

    def __init__(self, layout: CheckpointLayout) -> None:
        self.layout = layout
        self.names: set[str] = set()

    def __call__(self, method: str, args: dict[str, Any]) -> Any:
        return None if method in ("start", "stop", "share") else getattr(self, method)(**args)

    def create(self, name: str, folder: str) -> str:
        self.names.add(name)
        return "/proc/0/fd/0"

    def retain(self, names: list[str], renames: dict[str, str]) -> list[str]:
        dropped = self.names.difference(names)
        self.names -= dropped
        self.names |= {renames[name] for name in dropped if name in renames}
        return list(self.names)

    def reset(self) -> list[str]:
        return list(self.names)

    def address(self) -> tuple[str, int]:
        return "127.0.0.1", 0

    def open(self, source: str, manifest: bytes, routes: bytes, own: dict[str, str], **others: Any) -> str:
        assert self.names.issuperset(own.values())
        return "/proc/0/fd/0"

    def mirror(self, parts: bytes, routes: bytes) -> None:
        self.names |= {name for _, name, _ in msgspec.json.decode(routes).values()}

    def write(self, parts: bytes, routes: bytes, own: dict[str, str], staging: str) -> bytes:
        """Write valid files, except that large shards, which only a worker would read, get no header."""
        written = []
        for part in _PARTS.decode(parts):
            assert own[part.file] in self.names
            header = b""
            if part.bytes <= MAX_REREAD_BYTES:
                part, header = self.layout.file(part.name)
            with Path(staging, part.file).open("wb") as file:
                file.write(header)
                file.truncate(part.bytes)
            written.append(part)
        return msgspec.json.encode(written)


_PARTS = msgspec.json.Decoder(list[Part])  # before any thread decodes one


def begin(call: Call, to_disk: bool) -> int:
    return int(call("begin", may_skip=not to_disk, is_single=False))


def write(call: Call, layout: CheckpointLayout, sequence: int, rank: int) -> None:
    for name in layout.names_of(rank):
        call("create", sequence=sequence, member=rank, file=f"{name}.safetensors")


def commit(
    call: Call, layout: CheckpointLayout, sequence: int, step: int, to_disk: bool, **meta: Any
) -> dict[str, Any] | None:
    """Commit with any further ``meta``, such as ``sampler``. With ``to_disk``, return the "saved" event's values."""
    meta = {"step": step, "pattern": "sharded", "pattern_options": {}, "seed": 0, "events": events.VERSION} | meta
    manifest = msgspec.json.encode(Manifest(step=step, world=layout.world, meta=meta, parts=layout.parts))
    reply = call("commit", sequence=sequence, manifest=manifest, spare=[], is_required=False, to_disk=to_disk)
    return dict(zip(("path", "bytes", "seconds"), reply)) if to_disk else None


def load(call: Call, rank: int, resume_from: str) -> None:
    call("locate", member=rank, path=resume_from)
    call("close")
