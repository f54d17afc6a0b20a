"""Sparse tables under the parameter server: the results of a plain loop, without a whole table in any process."""

import copy
import json
import re
import resource
import shutil
import subprocess
import sys
from unittest import mock

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from safetensors import safe_open
from safetensors.torch import load, save
from tests.support.patterns import recommender
from tests.support.patterns.recommender import ITEMS, WIDTH, Clicks
from tests.support.preflight import facts_of
from tests.support.reference import distance, seed

import weft
from weft import ParameterServer
from weft.data.sampler import Sampler
from weft.data.seeding import key_int
from weft.engine.gradients.collected_gradients import sort_ids, summed_rows
from weft.finished_run.difference import final_parameters
from weft.patterns.parameter_server.tables import preflight
from weft.testing import kill

pytestmark = [
    pytest.mark.warm,
    pytest.mark.full,
    pytest.mark.multiprocess,
    pytest.mark.filterwarnings("ignore:Sparse invariant"),
]

JOB = {"workers": 2, "dtype": "float64"}
TABLES = ["users.weight", "items.weight", "tags.weight"]


def plain_loop(task, initial=None):
    seed(key_int(0, "init"))
    model = task.model().double()
    if initial:
        model.load_state_dict(initial)
    examples, _ = task.data()
    optimizers = task.optimizer(weft.task.Parameters(dict(model.named_parameters())))
    sampler = Sampler(len(examples), 24, 0, 1, 0)
    for _ in range(12):
        model.zero_grad()
        task.loss(model, task.collate([examples[k] for k in sampler.next().indices])).backward()
        for optimizer in optimizers if isinstance(optimizers, list) else [optimizers]:
            optimizer.step()
    return model


def assert_equals(folder, model):
    assert distance(final_parameters(folder), model.state_dict()) < 1e-9


@pytest.mark.parametrize("rule", ["sgd", "adagrad", "adam"])
def test_a_replicated_run_and_its_resume_equal_a_plain_loop(rule, tmp_path):
    task = Clicks(rule)
    pattern = ParameterServer(servers=3, replicas=2)
    assert facts_of(task, pattern, 2, 24).model.build.sliced_tables == TABLES
    weft.run(task, pattern, steps=7, run_dir=tmp_path, **JOB)
    result = weft.resume(tmp_path, pattern=ParameterServer(servers=2, accumulate=2), task=task, steps=12)
    assert_equals(tmp_path, plain_loop(task))
    assert "witness_loss" in result.verified["checked"]


@pytest.mark.parametrize(("replicas", "server"), [(1, 1), (2, 0), (2, 2)])
def test_a_killed_server_changes_nothing(replicas, server, tmp_path):
    pattern = ParameterServer(servers=3, replicas=replicas)
    weft.run(Clicks("adam"), pattern, faults=[kill(rank=2 + server, step=6)], save_every=4, run_dir=tmp_path, **JOB)
    assert "SIGKILL" in (tmp_path / "events.jsonl").read_text()
    assert_equals(tmp_path, plain_loop(Clicks("adam")))


def test_tables_are_loaded_from_another_pattern_and_another_run(tmp_path):
    weft.run(Clicks(), "allreduce", steps=5, run_dir=tmp_path / "a", **JOB)
    weft.resume(tmp_path / "a", pattern=ParameterServer(), task=Clicks(), steps=12)
    weft.run(Clicks(), ParameterServer(servers=2), init_from=tmp_path / "a", run_dir=tmp_path / "b", **JOB)
    assert_equals(tmp_path / "b", plain_loop(Clicks(), plain_loop(Clicks()).state_dict()))


@pytest.mark.parametrize(("count", "width"), [(0, 4), (1, 1), (5000, 1), (5000, 7), (40_000, 64)])
def test_summing_rows_gives_the_bits_of_coalesce(count, width):
    torch.manual_seed(0)
    gradient = torch.sparse_coo_tensor(
        torch.randint(300, (1, count)) * 10**7, torch.randn(count, width), (1 << 32, width)
    )
    indices, values = summed_rows(gradient)
    assert torch.equal(indices, gradient.coalesce().indices()[0])
    assert torch.equal(values, gradient.coalesce().values())


@pytest.mark.parametrize(("count", "rows"), [(0, 5), (1, 1), (4096, 300), (5000, 1 << 50), (5000, 1 << 51)])
def test_sorting_ids_is_stable(count, rows):
    ids = rows - 1 - np.random.default_rng(0).integers(min(rows, 300), size=count)
    ascending, order = sort_ids(ids, rows)
    assert list(zip(ascending.tolist(), order.tolist())) == sorted(zip(ids.tolist(), range(count)))


class Crowded(Clicks):
    """Looks up enough rows for shared memory, in a number that differs from step to step."""

    def loss(self, model, batch):
        losses = []
        for user in batch["user"].tolist():
            others = torch.arange(0, self.users, 50 + user % 100) + user
            losses.append(model.users(others % self.users).sum(0).cos().mean())
        return super().loss(model, batch) + torch.stack(losses).mean()


class Lending(Crowded):
    """Fails if a worker does not both receive and send rows through shared memory."""

    def loss(self, model, batch):
        pulled = getattr(model.users.weight, "pulled", None)
        if pulled is None or self.progress.step < 2 or not model.training:
            return super().loss(model, batch)
        endpoint = pulled.connection.endpoint
        with mock.patch.object(endpoint, "_borrow", wraps=endpoint._borrow) as borrow:
            loss = super().loss(model, batch)
        assert borrow.called, "no rows were received in place"
        assert next(endpoint._numbers) > self.progress.step, "no rows were sent in place"
        return loss


@pytest.mark.parametrize(
    ("task", "pattern", "faults"),
    [
        (Lending("sgd"), ParameterServer(servers=2), []),
        (Crowded("sgd"), ParameterServer(servers=3, replicas=2), [kill(rank=3, step=6)]),
    ],
)
def test_rows_in_shared_memory_equal_a_plain_loop(task, pattern, faults, tmp_path):
    weft.run(task, pattern, faults=faults, link="shm", run_dir=tmp_path, **JOB)
    assert_equals(tmp_path, plain_loop(task))


class Ranking(Clicks):
    """Reads the whole table of items in several ways."""

    def evaluate(self, model, batch):
        with torch.inference_mode():
            scores = model.users(batch["user"]) @ model.items.weight.T  # the first read
            logits = model(batch)
        table = model.items.weight
        total = table.detach().cpu().numpy().sum() + copy.deepcopy(table).sum() + table[5000].sum()
        total += np.from_dlpack(table.detach()).sum() + load(save({"table": table.detach()}))["table"].sum()
        return {"score": ((scores.logsumexp(1) + logits + total).sum(), len(logits))}


class Tied(Clicks):
    def loss(self, model, batch):
        scores = F.linear(model.users(batch["user"]), model.items.weight)
        return super().loss(model, batch) + F.cross_entropy(scores, batch["friend"] % ITEMS)


class Functional(Clicks):
    """Reads rows without calling the layer, and scales their gradient in a hook."""

    def model(self):
        model = super().model()
        model.users.weight.register_hook(lambda gradient: 0.5 * gradient)
        return model

    def loss(self, model, batch):
        return super().loss(model, batch) + F.embedding(batch["user"] // 2, model.users.weight, sparse=True).mean()


class FromNumpy(Clicks):
    def model(self):
        model = super().model()
        model.items.weight.data.copy_(torch.from_numpy(np.random.default_rng(0).random((ITEMS, WIDTH))))  # the copy
        return model


class RowByRow(Clicks):
    def model(self):
        model = super().model()
        for index in np.random.default_rng(0).choice(ITEMS, 2000).tolist():
            torch.nn.init.normal_(model.items.weight[index])
        return model


class InitInOptimizer(Clicks):
    def optimizer(self, params):
        dict(params.named_parameters())["items.weight"].data.mul_(0.1)  # the write
        return super().optimizer(params)


class Masked(Clicks):
    def model(self):
        model = super().model()
        model.items.weight.register_hook(lambda gradient: gradient * (torch.arange(ITEMS) > 20_000)[:, None])
        return model


class Perturbed(Clicks):
    def loss(self, model, batch):
        original = model.items.weight.data.clone()
        model.items.weight.data.mul_(2)
        targets = model(batch).detach()
        model.items.weight.data = original
        return (model(batch) - targets).square().mean()


class Aliased(Clicks):
    def model(self):
        model = super().model().double()
        self.vectors = model.users.weight.data
        return model

    def loss(self, model, batch):
        return (model(batch) - self.vectors[batch["user"]].sum(1)).square().mean()


class Viewed(Aliased):
    def model(self):
        model = super().model()
        self.vectors = model.users.weight[:]
        self.initial_norm = model.items.weight.norm()
        return model

    def loss(self, model, batch):
        return (model(batch) - self.vectors.detach()[batch["user"]].sum(1)).square().mean()


class LateWrite(Clicks):
    def loss(self, model, batch):
        if self.progress.step == 5:
            model.items.weight.data[0] = 0
        return super().loss(model, batch)


class LateRead(Clicks):
    def loss(self, model, batch):
        scale = model.items.weight.detach().std() if self.progress.step == 5 else 1  # the late read
        return scale * super().loss(model, batch)


@pytest.mark.parametrize("users", [100, 250_003])
def test_a_validation_sees_all_current_rows(users, tmp_path):
    task = Ranking(users=users)
    result = weft.run(task, ParameterServer(servers=2), eval_every=5, run_dir=tmp_path, **JOB)
    batch = task.collate(task.data()[1])
    model = plain_loop(task).requires_grad_(False)
    assert result.metrics["score"] == pytest.approx(float(task.evaluate(model, batch)["score"][0]) / 30, rel=1e-9)


@pytest.mark.parametrize(
    "task",
    [Tied(), Functional(), FromNumpy(), InitInOptimizer(), Masked(), Perturbed(), Aliased(), Clicks("momentum")],
    ids=lambda task: type(task).__name__,
)
def test_other_uses_of_tables_that_fit_equal_a_plain_loop(task, tmp_path):
    weft.run(task, ParameterServer(), run_dir=tmp_path, **JOB)
    assert_equals(tmp_path, plain_loop(task))
    assert ("shares memory" in (tmp_path / "events.jsonl").read_text()) == isinstance(task, Aliased)


@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_table_that_is_filled_row_by_row_equals_a_plain_loop(is_recorded, tmp_path, monkeypatch):
    if is_recorded:
        monkeypatch.setattr(preflight, "free_bytes", lambda: 1 << 20)
    cluster = "inprocess" if is_recorded else "local"
    weft.run(RowByRow(), ParameterServer(servers=2), cluster=cluster, run_dir=tmp_path, **JOB)
    assert ("many small operations" in (tmp_path / "plan.json").read_text()) != is_recorded
    assert_equals(tmp_path, plain_loop(RowByRow()))


@pytest.mark.parametrize("users", [100, 250_003])
def test_a_kept_view_of_a_table_follows_its_updates(users, tmp_path):
    weft.run(Viewed(users=users), ParameterServer(), run_dir=tmp_path, **JOB)
    assert_equals(tmp_path, plain_loop(Viewed(users=users)))


def test_a_late_write_to_a_table_is_an_error(tmp_path):
    with pytest.raises(weft.WeftError, match=r"changes the sparse table 'items\.weight'"):
        weft.run(LateWrite(users=100), "ps", cluster="inprocess", run_dir=tmp_path, **JOB)


@pytest.mark.parametrize(
    ("kind", "comment"),
    [(Ranking, "first read"), (FromNumpy, "copy"), (InitInOptimizer, "write"), (LateRead, "late read")],
)
def test_an_error_names_the_line_that_needs_a_table_that_does_not_fit(kind, comment, tmp_path, monkeypatch):
    monkeypatch.setattr(preflight, "free_bytes", lambda: 1 << 20)
    with open(__file__) as file:
        line = next(number for number, text in enumerate(file, 1) if text.endswith(f"# the {comment}\n"))
    with pytest.raises(weft.WeftError, match=rf"test_large_tables.py:{line}\b.*has room for"):
        weft.run(kind(), "ps", cluster="inprocess", run_dir=tmp_path, **JOB)


def test_a_table_trains_although_it_exceeds_the_limit_of_every_process(tmp_path):
    limit = 1_100_000_000
    users = limit // (4 * WIDTH) + 1000

    def command(*arguments, status=0):
        done = subprocess.run(
            [sys.executable, "-m", "weft", *map(str, arguments)],
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_DATA, (limit, limit)),
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        assert done.returncode == status, done.stdout + done.stderr
        return " ".join(done.stderr.split())

    run = ["run", recommender.__file__, "-t", "rule=sgd", "-t", f"users={users}", "--pattern", "ps", "--workers", 2]
    servers = int(re.search(r"servers=(\d+) or more", command(*run, "--run-dir", tmp_path / "few", status=2))[1])
    folder = tmp_path / "run"
    command(*run, "-o", f"servers={servers}", "--run-dir", folder, "--keep", 1)
    command("resume", folder, "-o", f"servers={servers + 1}", "--steps", 14)
    command("export", folder)
    worker = json.loads((folder / "plan.json").read_text())["members"][0]
    assert sum(worker["memory"].values()) < 1e6
    with safe_open(folder / "model.safetensors", "pt") as file:
        table = file.get_slice("users.weight")
        assert table.get_shape() == [users, WIDTH]
        assert table[users - 1000 :].std() == pytest.approx(0.1, abs=0.01)
    shutil.rmtree(folder)
