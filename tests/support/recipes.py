"""A small task for the tests of a task's optional features, and a plain loop that provides those features itself."""

import warnings
from types import SimpleNamespace

import torch
import torch.nn.functional as F
from tests.support.reference import distance
from torch import nn

import weft
from weft.data.sampler import Sampler

WIDTH = 6
STEPS = 7
BATCH = 7
EXAMPLES = 16  # an epoch has batches of 7, 7 and 2, and the last leaves one of three workers without examples
STEPS_PER_EPOCH = 3

#: The pattern, its options and the number of workers.
LAYOUTS = {
    "single": ("allreduce", {}, 1),
    "allreduce": ("allreduce", {}, 3),
    "accumulate": ("allreduce", {"accumulate": 2}, 2),
    "recompute": ("allreduce", {"recompute": True}, 3),
    "robust": ("allreduce", {"combine": "median"}, 3),
    "sharded": ("sharded", {}, 3),
    "tensor": ("tensor", {}, 3),
    "pipeline": ("pipeline", {}, 3),
    "data_sharded": ("mesh", {"data": 2, "sharded": 2}, 4),
    "data_tensor": ("mesh", {"data": 2, "tensor": 2}, 4),
    "sharded_tensor": ("mesh", {"sharded": 2, "tensor": 2}, 4),
    "data_pipeline": ("mesh", {"data": 2, "pipeline": 2}, 4),
    "pipeline_tensor": ("mesh", {"pipeline": 2, "tensor": 2}, 4),
    "localsgd": ("localsgd", {"every": 1}, 3),
    "islands": ("localsgd", {"every": 2, "island": 2, "within": "sharded"}, 4),
    "gossip": ("gossip", {"graph": "complete"}, 3),
    "ps": ("ps", {}, 3),
    "federated": ("federated", {"clients": 3, "local_steps": 1}, 3),
}


class Block(nn.Module):
    def __init__(self, norm):
        super().__init__()
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.norm = norm(2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)

    def forward(self, x):
        return x + self.down(self.norm(self.up(x)).tanh())


class Recipe(weft.Task):
    """Its weights and data do not depend on how Weft seeds the global generators."""

    norm = nn.Identity

    def model(self):
        model = nn.Sequential(*(Block(self.norm) for _ in range(3))).double()
        generator = torch.Generator().manual_seed(0)
        with torch.no_grad():
            for p in model.parameters():
                p.copy_(0.3 * torch.randn(p.shape, generator=generator, dtype=torch.float64))
        return model

    def data(self):
        x = torch.randn(EXAMPLES + 9, WIDTH, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
        rows = [{"x": row, "y": row.roll(1).sin(), "id": number} for number, row in enumerate(x)]
        return rows[:EXAMPLES], rows[EXAMPLES:]

    def loss(self, model, batch):
        return F.mse_loss(model(batch["x"]), batch["y"])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.05)


def train_plainly(task):
    """Return the final weights, and the validation loss over consecutive batches."""
    progress = task.progress = SimpleNamespace(step=0, epoch=0, total_steps=STEPS)
    train, validation = task.data()
    model = task.model()
    optimizer = task.optimizer([p for p in model.parameters() if p.requires_grad])
    schedule = task.schedule(optimizer, STEPS)
    collate = task.collate or torch.utils.data.default_collate
    order = Sampler(EXAMPLES, BATCH, 0, 1, seed=0)
    for step in range(1, STEPS + 1):
        optimizer.zero_grad()
        task.loss(model, collate([train[index] for index in order.next().indices])).backward()
        optimizer.step()
        progress.step = step
        progress.epoch = step // STEPS_PER_EPOCH
        if schedule is not None:
            schedule.step()
        with torch.no_grad():
            task.after_update(model)

    model.eval()
    batches = [collate(validation[:BATCH]), collate(validation[BATCH:])]
    total = sum(task.loss(model, batch).item() * task.num_examples(batch) for batch in batches)
    return model.state_dict(), total / sum(map(task.num_examples, batches))


def layout(name):
    return dict(zip(("pattern", "pattern_options", "workers"), LAYOUTS[name], strict=True))


class Messages(weft.Observer):
    """Collects the plan and the warnings, except for the advice that a tiny model need not be split."""

    issues_warnings = False  # the strict_warnings fixture sets this

    def __init__(self):
        self.warnings = []
        self.kinds = set()

    def on_plan(self, plan):
        self.plan = plan

    def on_event(self, event):
        self.kinds.add(event.kind)
        if event.kind == "warning" and "Splitting saves almost no memory" not in event.values["text"]:
            self.warnings.append(event.values["text"])
            if self.issues_warnings:
                warnings.warn(event.values["text"], stacklevel=1)


def target_of(task_class):
    return f"{task_class.__module__}:{task_class.__name__}"


def run(task_class, name, folder, **settings):
    """Return the result and the messages of a run under the layout ``name``."""
    messages = Messages()
    settings = {"steps": STEPS, "batch": BATCH, "device": "cpu"} | layout(name) | settings
    return weft.run(target_of(task_class), run_dir=folder, observer=messages, quiet=True, **settings), messages


def resume(folder, **settings):
    messages = Messages()
    return weft.resume(folder, observer=messages, quiet=True, **({"steps": STEPS} | settings)), messages


def replace_task(folder, old, new):
    """Give a stored run another task class, as if its task had been edited."""
    path = folder / "config.json"
    path.write_text(path.read_text().replace(target_of(old), target_of(new)))


def assert_equals_plain_loop(result, task):
    weights, loss = train_plainly(task)
    assert distance(result.model().state_dict(), weights) < 1e-9
    assert abs(result.loss - loss) < 1e-9


def assert_bit_equal(first, second):
    assert distance(first.model().state_dict(), second.model().state_dict()) == 0
