"""Lets a task that logs its calls tell training from the passes that a run's checks make."""

import inspect
import traceback

CHECKS = {"trial_loss", "measure_reference", "measure_blocks", "trial_forward", "check_batch_division"}


def is_in_check() -> bool:
    return any(frame.f_code.co_name in CHECKS for frame, _ in traceback.walk_stack(inspect.currentframe()))
