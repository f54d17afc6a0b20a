"""Connects a script's process to the other workers, and starts recording the run."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import torch

from weft.comm.link import Link, all_gather_object
from weft.config import Config
from weft.engine.facts import ModelFacts
from weft.errors import ConfigError
from weft.scripts.process import Process
from weft.scripts.recorder import Recorder
from weft.scripts.rendezvous import Rendezvous
from weft.scripts.request import make_config, open_folder, request_from_environment
from weft.scripts.spec import ScriptRequest
from weft.storage.run_folder import RunFolder


def connect(process: Process, asked: ScriptRequest, insecure: bool, call: str) -> tuple[Rendezvous, Link, Recorder]:
    """Connect to the other workers, and open the run folder. All workers must call this together.

    Args:
        asked: The script's settings, which are merged with the launcher's.
        call: The name of the function that the script called, for error messages.

    Raises:
        ConfigError: If the settings are invalid, conflict with the launcher's, or differ between workers.
    """
    spec = process.spec
    if spec and (spec.trial or spec.outputs):  # the launcher has chosen the folder
        asked = (
            ScriptRequest()
            if spec.trial
            else ScriptRequest(pattern=asked.pattern, options=asked.options, keep=asked.keep)
        )
    request = (spec.request if spec else request_from_environment(os.environ)).merged(asked, f"{call}(...)")
    rendezvous = Rendezvous(process)
    process.world = rendezvous.world
    config = make_config(request, spec.command if spec else sys.argv, rendezvous.world)
    rendezvous.connect(config.deadline_s, insecure, call)
    link = rendezvous.link(torch.device("cpu"))
    patterns = all_gather_object(link, f"{config.pattern} {config.pattern_options or ''}".strip())
    if other := next((rank for rank, each in enumerate(patterns) if each != patterns[0]), 0):
        raise ConfigError(
            f"Rank 0 uses the pattern {patterns[0]}, but rank {other} uses {patterns[other]}. Start all ranks "
            "with the same pattern."
        )
    is_given = spec is not None and (spec.request.run_dir or not asked.run_dir)
    folder = None
    if link.rank == 0:
        folder = RunFolder(Path(spec.folder)) if spec and is_given else open_folder(request.run_dir, config)
    path = Path(all_gather_object(link, folder and str(folder.path))[0])
    return rendezvous, link, Recorder(process, folder or RunFolder(path), config, rendezvous)


def connect_later(process: Process) -> tuple[Rendezvous, Recorder]:
    """Set up the rendezvous and recorder from the launcher's settings, without waiting for the other workers."""
    assert process.spec is not None
    spec = process.spec
    rendezvous = Rendezvous(process)
    config = make_config(spec.request, spec.command, rendezvous.world)
    rendezvous.connect(config.deadline_s, False, "")
    return rendezvous, Recorder(process, RunFolder(Path(spec.folder)), config, rendezvous)


EXTRA_BYTES = 1 << 20  # link capacity for data other than gradients


def open_model_link(rendezvous: Rendezvous, config: Config, model: ModelFacts, device: torch.device) -> Link:
    """Open the link that carries a model's gradients or parameters."""
    nbytes = sum(p.nbytes for p in model.params if p.trainable and config.pattern != "sharded")
    messages = config.pattern == "gossip" or config.pattern_options.get("overlap") == "on"
    link = rendezvous.link(device, EXTRA_BYTES + model.running_bytes + nbytes, messages)
    if link.queue is not None:
        with torch.cuda.device(device):
            link.queue.check()
    return link
