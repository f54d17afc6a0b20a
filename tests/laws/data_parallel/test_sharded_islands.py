"""Islands that train with FSDP equal unsharded ones, and communicate with each other only in rounds."""

import json
import os
import shutil
import signal
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from tests.support.reference import Regression, distance, train_local_sgd
from tests.support.training import EQUAL, train
from torch import nn

import weft
from weft import AllReduce, LocalSGD, Outer, Sharded
from weft.errors import ConfigError
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.local_sgd import sharded_worker
from weft.resilience.checkpoint import StoredTensor
from weft.testing import raise_error

STEPS = 14
BATCH = 21  # local batches are uneven, and step 11 has one example, which leaves an island without any
BLOCKING = LocalSGD(every=4, island=2, within=Sharded(), outer=Outer.presets["diloco"])
STREAMING = replace(BLOCKING, fragments=2, delay_steps=3)


def run(folder, task, pattern, **settings):
    cluster = "local" if pattern.is_sharded else "inprocess"
    return train(folder, task, 4, pattern=pattern, cluster=cluster, steps=STEPS, batch=BATCH, **settings)


class Uneven(Regression):
    """Has weighted examples, shards of unequal sizes, and empty shards."""

    def model(self):
        return nn.Sequential(nn.Linear(6, 65), nn.Tanh(), nn.Linear(65, 65), nn.Tanh(), nn.Linear(65, 1))

    def loss(self, model, batch):
        x, y = batch
        return ((1 + 2 * (y > 0)) * (model(x) - y).square()).sum() / self.num_examples(batch)

    def num_examples(self, batch):
        return int((1 + 2 * (batch[1] > 0)).sum())


class Watched(Uneven):
    """Calls ``watch`` in each worker after every step, and forbids reading the largest parameter in full."""

    def __init__(self, folder: str):
        super().__init__("adamw")
        self.folder = folder

    def optimizer(self, params):
        make_exchange = sharded_worker.make_exchange
        read_into = StoredTensor.read_into

        def read_shard(stored, out, *offsets):
            assert out.shape != (65, 65), stored.name
            return read_into(stored, out, *offsets)

        def make_watched(replica, pattern):
            exchange = make_exchange(replica, pattern)
            after_step = exchange.after_step
            exchange.after_step = lambda step: (after_step(step), self.watch(replica.ctx, step))
            return exchange

        sharded_worker.make_exchange = make_watched
        StoredTensor.read_into = read_shard
        return super().optimizer(params)


class Metered(Watched):
    def watch(self, ctx, step):
        sent = {name: link.traffic.bytes_sent for name, link in {"world": ctx.link, **ctx.groups}.items()}
        Path(self.folder, f"sent-{ctx.rank}-{step}").write_text(json.dumps(sent))


@pytest.mark.ci
@pytest.mark.multiprocess
def test_equals_the_reference_and_sends_only_shards_in_rounds(tmp_path):
    found = run(tmp_path, Metered(str(tmp_path)), replace(BLOCKING, within=Sharded(accumulate=2)), save_every=0)
    expected = train_local_sgd(
        Uneven("adamw"), workers=4, island=2, every=4, steps=STEPS, batch=BATCH, outer=(0.7, 0.9, True), run_seed=3
    )
    assert distance(found, expected) <= EQUAL
    assert distance(torch.load(weft.export(tmp_path / "run", to="torch").path), found) == 0

    def sent(rank, step, group):
        before, after = (json.loads((tmp_path / f"sent-{rank}-{k}").read_text())[group] for k in (step - 1, step))
        return after - before

    shard_bytes = [8 * (33 * 73 + 66), 8 * 32 * 73]
    for rank in range(4):
        for step in range(2, STEPS + 1):
            assert sent(rank, step, "world") == 0
            assert sent(rank, step, "data") == pytest.approx(0 if step % 4 else shard_bytes[rank % 2], rel=0.01)
    plan = json.loads((tmp_path / "run" / "plan.json").read_text())
    planned = {link["group"]: link["bytes_per_step"] for link in plan["links"]}
    assert planned == pytest.approx(
        {"sharded": sent(0, 3, "sharded"), "data": 4 * sent(0, 4, "data") / STEPS}, rel=0.05
    )
    assert plan["members"][0]["memory"]["last average"] == 3 * shard_bytes[0]


class Llama(Regression):
    def model(self):
        from transformers import LlamaConfig, LlamaForCausalLM

        sizes = {"hidden_size": 8, "intermediate_size": 9, "num_hidden_layers": 2, "num_attention_heads": 2}
        return LlamaForCausalLM(LlamaConfig(vocab_size=15, tie_word_embeddings=True, **sizes))

    def blocks(self, model):
        return list(model.model.layers)

    def data(self):
        rows = list(torch.randint(15, (46, 5)))
        return rows[:42], rows[42:]

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(input_ids=batch[:, :-1]).logits.transpose(1, 2), batch[:, 1:])


class Normalized(Regression):
    def model(self):
        return nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 1))

    def data(self):
        rows = list(zip(torch.randn(46, 6), torch.randn(46, 1)))
        return rows[:42], rows[42:]


@pytest.mark.full
@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("make", "fragments"), [(Llama, 2), (Normalized, 6)]
)  # with 6, some fragments are empty shards
def test_overlapped_rounds_equal_those_of_unsharded_islands(tmp_path, make, fragments):
    pattern = replace(STREAMING, every=6, fragments=fragments)
    found = run(tmp_path, make(), replace(pattern, within=Sharded(clip_norm=0.1)), eval_every=5)
    expected = run(tmp_path / "whole", make(), replace(pattern, within=AllReduce(clip_norm=0.1)))
    assert distance(found, expected) <= EQUAL


class Interrupted(Watched):
    """One rank asks for snapshots, another is killed, and a third then asks to stop."""

    def watch(self, ctx, step):
        ctx.snapshot_due = lambda: ctx.rank == 1 and step < 4
        ctx.stop_requested = lambda: ctx.rank == 3 and step == 7 and ctx.resume is not None and ctx.resume.step < 8
        if ctx.rank == 2 and step == 7 and ctx.resume is None:
            os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.full
@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("pattern", "stopped_at"),
    [
        (replace(BLOCKING, compress="powersgd:2"), 8),
        (replace(STREAMING, compress="topk:0.2:int2"), 11),
    ],
)
def test_recovery_from_a_snapshot_and_a_resume_after_a_stop_are_bit_exact(tmp_path, pattern, stopped_at):
    task = Interrupted(str(tmp_path))
    with pytest.raises(weft.WeftError, match="All processes exited"):  # the launcher did not ask for this stop
        run(tmp_path, task, pattern)
    assert any(event.kind == "restarted" for event in read_events(tmp_path / "run" / "events.jsonl"))
    result = weft.resume(tmp_path / "run", task=task)
    assert result.resumed_at == stopped_at
    assert distance(final_parameters(result.run_dir), run(tmp_path / "whole", Uneven("adamw"), pattern)) == 0


@pytest.mark.full
@pytest.mark.multiprocess
def test_a_resume_with_another_layout_equals_that_of_unsharded_islands(tmp_path):
    unsharded = replace(STREAMING, within=AllReduce())
    for name, pattern in {"sharded": STREAMING, "whole": unsharded}.items():
        with pytest.raises(weft.WeftError):
            run(tmp_path / name, Uneven(), pattern, save_every=9, restarts=0, faults=[raise_error(rank=1, step=13)])

    def resume(name, pattern, workers, notes):
        folder = tmp_path / "copy"
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(tmp_path / name / "run", folder)
        cluster = "local" if pattern.capabilities.splits_model else "inprocess"
        assert weft.resume(folder, task=Uneven(), pattern=pattern, workers=workers, cluster=cluster).resumed_at == 9
        for note in ("since each fragment's last round", *notes):
            assert note in (folder / "plan.json").read_text()
        return final_parameters(folder)

    blocking = replace(BLOCKING, within=AllReduce())
    for from_sharded, from_whole, workers, notes in [
        (AllReduce(), AllReduce(), 2, ["islands are merged", "outer optimizer is dropped"]),
        (replace(BLOCKING, island=3), replace(blocking, island=3), 3, ["islands are merged"]),
        (blocking, BLOCKING, 4, []),
    ]:
        found = resume("sharded", from_sharded, workers, notes)
        assert distance(found, resume("whole", from_whole, workers, notes)) <= EQUAL


@pytest.mark.parametrize(
    "options", [{"island": 1}, {"start": 3}, {"compress": "auto"}, {"within": Sharded(replicas=2)}]
)
def test_unsupported_options_are_rejected(options):
    with pytest.raises(ConfigError, match=next(iter(options))):
        replace(BLOCKING, **options)
