"""The phase that probes a private task on models of its own. It builds one at a time, before the trial's model."""

from __future__ import annotations

from torch import nn

from weft.engine.feed.batches import BatchLoader
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.epoch_schedule import declared_schedule
from weft.engine.preflight.model import make_model, trainable
from weft.engine.preflight.optimizer import check_optimizer
from weft.engine.preflight.phases.setup import DataSetup, Workspace
from weft.engine.preflight.probes.private_data import carried_data, free_models, restoring_attributes
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial_batches import probe_source
from weft.task import Parameters


def find_carried_data(request: PreflightRequest, workspace: Workspace, setup: DataSetup) -> str:
    """Return the result of ``carried_data``, or "" if the run is not private."""
    if not request.is_private:
        return ""
    task = request.task

    # Choosing the dtypes may call the loss, so that model cannot serve as a new one.
    seed_everything(0)
    data = setup.data._replace(notes=[])
    with restoring_attributes(task):
        model, casting = make_model(request, workspace.builder, data, workspace.device)
        batches = BatchLoader(data.train, task, workspace.device, casting)
    model_bytes = sum(p.nbytes for p in model.parameters())
    del model

    def build() -> nn.Module:
        free_models(model_bytes)
        new_model = workspace.builder.rebuild(task, workspace.device, casting)
        # The loss may read attributes that the task's optimizer() or schedule() sets.
        params = trainable(new_model, request.name)
        optimizer = build_optimizer(task, Parameters(params))
        check_optimizer(optimizer, params, request.name)
        declared_schedule(task, optimizer, max(setup.total_steps, 100))
        return new_model

    path = carried_data(task, build, *probe_source(data, batches))
    free_models(model_bytes)
    return path
