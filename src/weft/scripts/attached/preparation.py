"""Sets up distributed training for ``run.prepare``: checks the model, connects the workers and syncs the weights."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import torch
from torch import nn

from weft.clusters.base import resolve
from weft.comm.link import Link, all_gather_object
from weft.engine.model.quantized_layers import scales_of
from weft.errors import Incompatible
from weft.internals.scripts import ATTACHED
from weft.patterns import registry
from weft.scripts.attached.equivalence.trial import EquivalenceTrial
from weft.scripts.attached.lockstep import Lockstep
from weft.scripts.attached.strategy import Strategy
from weft.scripts.attached.training import Training
from weft.scripts.attached.training_setup import Setup
from weft.scripts.connection import open_model_link
from weft.scripts.recorder import Recorder
from weft.scripts.rendezvous import Rendezvous
from weft.scripts.script_model import facts_of

#: Imported lazily, because importing torch's FSDP takes a second.
STRATEGIES = {
    "allreduce": "weft.scripts.attached.allreduce:AllReduceStrategy",
    "localsgd": "weft.scripts.attached.local_steps:LocalStrategy",
    "gossip": "weft.scripts.attached.local_steps:LocalStrategy",
    "sharded": "weft.scripts.attached.sharded:ShardedStrategy",
}


def start_training(
    modules: Sequence[nn.Module],
    rendezvous: Rendezvous,
    lockstep: Lockstep,
    recorder: Recorder,
    reduction: str | None,
    trial: EquivalenceTrial | None,
) -> Training:
    """Check the script's models, broadcast their initial state, and set up the pattern's strategy."""
    config = recorder.config
    for feature in (ATTACHED, *registry.pattern_of(config).torch_features(config.workers)):
        feature.require()
    model = modules[0] if len(modules) == 1 else nn.ModuleList(modules)
    if not any(p.requires_grad for p in model.parameters()):
        raise Incompatible(
            f"{type(modules[0]).__name__} has no trainable parameters. Pass the model that you train to run.prepare. "
            "A frozen model does not need to be prepared."
        )
    facts = facts_of(model, config, rendezvous.hosts)
    is_verified = rendezvous.process.spec is not None and rendezvous.process.spec.is_verified
    if trial is not None:
        trial.on_prepared(model)
    setup = Setup(
        lockstep=lockstep,
        recorder=recorder,
        facts=facts,
        model=model,
        modules=modules,
        device=next(model.parameters()).device,
        reduction=reduction,
        trial=trial,
        is_verified=is_verified,
    )
    if config.workers == 1:
        return Training(setup, Strategy)
    check_same_models(model, lockstep.link)
    if config.pattern in ("allreduce", "sharded"):
        check_embeddings(model)
    link = open_model_link(rendezvous, config, facts.model, setup.device)
    link.broadcast([each.detach() for each in (*model.parameters(), *model.buffers(), *scales_of(model))])
    lockstep.link.close()
    lockstep.use(link, setup.device)
    strategy_class = resolve(STRATEGIES[config.pattern])
    return Training(setup, cast(type[Strategy], strategy_class))


def check_embeddings(model: nn.Module) -> None:
    for name, module in model.named_modules():
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm and module.weight.requires_grad:
            raise Incompatible(
                f"{name or 'The model'!r} has max_norm={module.max_norm:g}, so each worker would renormalize only the "
                "rows that its local batch looks up. Remove max_norm, and limit the rows where they are used, as in "
                f"rows.renorm(2, 0, {module.max_norm:g})."
            )


def check_same_models(model: nn.Module, link: Link) -> None:
    """Raise Incompatible if the workers' models differ in structure, or if two workers use the same GPU."""
    descriptions = {
        name: (
            f"{'a trainable' if each.requires_grad else 'a non-trainable'} {each.dtype} {each.device.type} tensor of "
            f"shape {tuple(each.shape)}"
        )
        for name, each in (*model.named_parameters(), *model.named_buffers())
    }
    device = next(model.parameters()).device
    gpu = str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else link.rank
    models, gpus = zip(*all_gather_object(link, [descriptions, gpu]), strict=True)
    for rank, theirs in enumerate(models):
        if name := next((name for name in (*models[0], *theirs) if models[0].get(name) != theirs.get(name)), ""):
            raise Incompatible(
                f"The workers built different models. On rank 0, {name} is {models[0].get(name, 'absent')}. On rank "
                f"{rank}, it is {theirs.get(name, 'absent')}. Build the same model on every worker."
            )
    if len({*gpus}) < link.world:
        raise Incompatible(
            "Several workers have their model on the same GPU. Write model.to(run.device), and start one worker per "
            "GPU."
        )
