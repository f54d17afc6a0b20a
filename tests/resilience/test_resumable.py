"""Only the workers read a large checkpoint, and the run falls back if they find it damaged."""

import pytest
import torch
from tests.support.models.wide_task import Wide, train_plainly

import weft
from weft.errors import CheckpointError, DamagedCheckpoint
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.resilience import checkpoint
from weft.resilience.checkpoint_folder import Part, encode_manifest, read_encoded_manifest
from weft.resilience.inventory import abandon_later, current_checkpoints
from weft.resilience.resumable import MAX_VERIFIED_BYTES, confirm_damage, resumable_manifest


def enlarge(path):
    """Add a large sparse file that no worker needs, and that fails any verification."""
    manifest = read_encoded_manifest(path)
    manifest.parts.append(Part(name="large", bytes=MAX_VERIFIED_BYTES, header_bytes=8, header_crc32=0, keys=("", "")))
    with (path / "large.safetensors").open("wb") as file:
        file.truncate(MAX_VERIFIED_BYTES)
    (path / "manifest.json").write_bytes(encode_manifest(manifest))


def flip(file):
    """Flip a bit of the first tensor, or flip it back."""
    data = bytearray(file.read_bytes())
    data[8 + int.from_bytes(data[:8], "little")] ^= 1
    file.write_bytes(data)


@pytest.mark.ci
def test_confirmed_damage_is_remembered_until_the_file_is_restored(tmp_path):
    old, new = (checkpoint.save(tmp_path, {"w": torch.ones(3)}, step=step, world=1, meta={}).path for step in (1, 2))
    enlarge(new)
    report = "w.safetensors does not match its checksum"
    assert not confirm_damage(new, report)
    assert current_checkpoints(tmp_path) == [old, new]

    flip(new / "w.safetensors")
    assert resumable_manifest(new).step == 2
    assert confirm_damage(new, report)
    abandon_later(tmp_path, old)
    with pytest.raises(DamagedCheckpoint):
        resumable_manifest(new)

    flip(new / "w.safetensors")
    assert resumable_manifest(new).step == 2


@pytest.mark.multiprocess
@pytest.mark.parametrize(("pattern", "files"), [("sharded", "slices-1-*"), ("ps", "worker-0.*")])
def test_a_resume_falls_back_when_a_worker_finds_damage(tmp_path, pattern, files):
    run = tmp_path / "run"
    weft.run(Wide(8), pattern, workers=2, steps=4, save_every=2, keep=2, restarts=0, run_dir=run)
    paths = checkpoint.list_checkpoints(run / "checkpoints")
    for path in paths:
        enlarge(path)
        flip(*path.glob(files))
    with pytest.raises(CheckpointError, match="has no intact checkpoint"):
        weft.resume(run, task=Wide(8), steps=6)

    # The user restores the older checkpoint, and the damage of the newer one is unknown again.
    flip(*paths[0].glob(files))
    (paths[1] / ".abandoned").unlink()
    weft.resume(run, task=Wide(8), steps=6)
    events = list(read_events(run / "events.jsonl"))
    assert [event.values["from_step"] for event in events if event.kind == "restarted"] == [2, 2]
    assert any("step-00000004 is damaged" in event.values["text"] for event in events if event.kind == "warning")
    torch.testing.assert_close(final_parameters(run), train_plainly(Wide(8), 6))
