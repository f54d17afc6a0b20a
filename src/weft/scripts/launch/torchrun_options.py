"""Reads torchrun's options with torchrun's own parser. torch is imported only if such an option is given."""

from __future__ import annotations

import argparse
import functools
import os
from collections.abc import Sequence

from weft.errors import ConfigError


@functools.cache
def torchrun_parser() -> argparse.ArgumentParser:
    from torch.distributed.run import get_args_parser

    parser: argparse.ArgumentParser = get_args_parser()
    parser.exit_on_error = False
    return parser


def find_option(flag: str) -> tuple[str, bool] | None:
    """Return the full name of the torchrun option that ``flag`` spells or abbreviates, and whether it takes a value."""
    actions = torchrun_parser()._option_string_actions
    matches = [flag] if flag in actions else [name for name in actions if name.startswith(flag)]
    candidates = {
        next(name for name in actions[match].option_strings if name.startswith("--")): actions[match].nargs != 0
        for match in matches
    }
    if len(candidates) > 1:
        raise ConfigError(f"{flag} is ambiguous. Write one of: {', '.join(candidates)}.")
    return next(iter(candidates.items()), None)


def has_torchrun_variables() -> bool:
    """Return True if the environment sets any of torchrun's options, as Kubeflow does."""
    if not any(name.startswith("PET_") for name in os.environ):
        return False
    return any(f"PET_{action.dest.upper()}" in os.environ for action in torchrun_parser()._actions)


def parse_options(options: Sequence[str], command: Sequence[str]) -> argparse.Namespace:
    try:
        args = torchrun_parser().parse_args([*options, "script"])
    except (argparse.ArgumentError, ValueError) as error:
        raise ConfigError(f"An option of torchrun, or its PET_ variable, is invalid: {error}.") from None
    args.training_script, *args.training_script_args = command
    return args
