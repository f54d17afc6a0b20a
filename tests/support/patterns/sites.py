"""A federation of three sites in the test's own process, whose messages are encoded but not sent over a network."""

from __future__ import annotations

import contextlib
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import weft
from weft.comm.identity import Party, read_roster
from weft.comm.tls import make_key
from weft.sites import messages
from weft.sites.encodings import UNVERIFIED
from weft.sites.federation import Federation
from weft.sites.site import Site
from weft.sites.site_file import SiteFile

NAMES, SIZES = ("east", "north", "west"), (40, 25, 57)


class Clinic(weft.Task):
    """``site`` selects one site's examples. The default is all of them, for a simulation."""

    def __init__(self, site: int = -1, width: int = 200, norm: bool = False, fails: bool = False, dropout: float = 0.1):
        self.site, self.width, self.norm, self.fails = site, width, norm, fails
        self.dropout = dropout

    def model(self):
        norm = nn.BatchNorm1d(self.width) if self.norm else nn.Identity()
        return nn.Sequential(
            nn.Linear(6, self.width), norm, nn.Tanh(), nn.Dropout(self.dropout), nn.Linear(self.width, 1)
        )

    def data(self):
        x = torch.randn(sum(SIZES) + 20, 6, generator=torch.Generator().manual_seed(0))
        y = x[:, :1] * x[:, 1:2]
        self.owners = torch.arange(3).repeat_interleave(torch.tensor(SIZES))
        own = torch.nonzero((self.owners == self.site) | (self.site < 0))[:, 0]
        return TensorDataset(x[own], y[own]), TensorDataset(x[-20:], y[-20:])

    def client_of(self, index):
        return int(self.owners[index])

    def loss(self, model, batch):
        if self.fails:
            raise ValueError("patient 4711 has no age")
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=0.01)

    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)


class Consortium(contextlib.ExitStack):
    """Keys, sites and a server. ``sent`` has every message that left a site, and ``change`` may alter an answer."""

    def __init__(self, folder: Path):
        super().__init__()
        self.folder, self.sites, self.warnings, self.sent = folder, {}, [], []
        self.logs = {name: [] for name in NAMES}
        self.notices = []  # the warning that every task without a schema gets
        self.change = lambda name, answer: answer
        for name in (*NAMES, "server"):
            make_key(folder / f"{name}.key", name)
        self.roster = read_roster(folder, Party.read(folder / "server.key"))

    def start_site(self, name, task_options=(), task=Clinic, **rules):
        self._start(name, f"{task.__module__}:{task.__name__}", {"site": NAMES.index(name)} | dict(task_options), rules)

    def start_hospital(self, name, task, **rules):
        self._start(name, f"{task.__module__}:{task.__name__}", {"files": str(self.folder / name)}, rules)

    def log(self, name):
        return "\n".join(self.logs[name])

    def _warn(self, text):
        (self.notices if text == UNVERIFIED else self.warnings).append(text)

    def _start(self, name, task, task_options, rules):
        if name in self.sites:
            self.sites[name].close()
        paths = {"key": f"{name}.key", "server_key": "server.key.pub", "roster": "", "state": f"{name}.state"}
        paths = {key: str(self.folder / path) for key, path in paths.items()}
        file = SiteFile(task, task_options, **paths | rules)
        self.sites[name] = self.enter_context(contextlib.closing(Site(file, self.logs[name].append)))

    def make_server(self, pattern, task=None, run="run 1", **changes):
        settings = {"batch": 16, "seed": 3, "dtype": "float64", "warn": self._warn, "roster": self.roster} | changes
        self.server = Federation(task or Clinic(), pattern, NAMES, run=run, **settings)
        return self.server

    def serve(self, pattern, task=None, run="run 1"):
        """Start a server, and offer its run to all sites. Those that the test has not started have no rules."""
        server = self.make_server(pattern, task, run)
        for name in NAMES:
            if name not in self.sites:
                self.start_site(name, {"norm": getattr(task, "norm", False)})
        answers = self.ask(dict.fromkeys(NAMES, server.offer))
        self.present = [name for name, answer in answers.items() if not server.admit(name, answer)]
        return server

    def ask(self, requests, needed=0):
        answers = {}
        for name, request in requests.items():
            data = self.sites[name].answer(messages.decode_request(messages.encode(request)))
            self.sent.append((name, data))
            if (answer := self.change(name, messages.decode_answer(data))) is not None:
                answers[name] = answer
        return answers

    def train(self, rounds):
        for _ in range(rounds):
            self.server.train(self.ask, self.present)
        return {name: t.clone() for name, t in self.server.model.state_dict().items() if t.is_floating_point()}
