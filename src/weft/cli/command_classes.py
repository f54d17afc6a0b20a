"""The base classes of all commands, which group the help and explain unknown options."""

from __future__ import annotations

import copy
from typing import Any

from typer.core import TyperCommand, TyperGroup

from weft.cli.arguments import UsageError

#: The sections of the help, in order. A name that is not listed comes last in the first section.
COMMAND_SECTIONS = {
    "Training": "run resume launch explain",
    "Results": "runs report export ckpt diff trace suggest",
    "Tuning and testing": "compare tune probe chaos",
    "Several machines": "join key serve site",
    "Information": "tasks patterns doctor version",
}
OPTION_SECTIONS = {
    "Common options": "--space --trials --goal --workers --pattern --patterns --steps --epochs --batch -t -o --data",
    "Search": "--study --show --parallel --halving --seeds",
    "Measurement": "--seconds --examples --rounds --max-slowdown --baseline --checks",
    "Training": (
        "--init-from --init-matching --seed --device --dtype --reduction --partition --eval-every --eval-batch "
        "--stop-early"
    ),
    "Checkpoints and recovery": (
        "--recover --save-every --keep --keep-best --checkpoint-copy --restarts --deadline --skip-bad-steps "
        "--accept-lost-state"
    ),
    "Output": "--track --tensorboard --metric --metrics-port --trace --json --verbose --help -h",
    "Performance": "--compress --threads --loaders --balance --link --collective --port",
    "Several machines": (
        "--hosts --env --cluster --min-workers --start-timeout --max-workers --join-at --key --insecure"
    ),
    "Testing": "--check-equivalence --tolerance --attack --attackers",
}
MAX_UNGROUPED = 10


class Group(TyperGroup):
    def sections(self) -> dict[str, list[Any]]:
        """Return the commands by the title of their section."""
        return _arrange(dict(self.commands), COMMAND_SECTIONS, "Commands")

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, self.commands))
        for title, commands in self.sections().items():
            with formatter.section(title):
                formatter.write_dl([(each.name.ljust(width), each.get_short_help_str(120)) for each in commands])


class Command(TyperCommand):
    def format_options(self, ctx: Any, formatter: Any) -> None:
        arguments = [param for param in self.params if param.param_type_name == "argument"]
        for title, params in {"Arguments": arguments, **option_sections(self.get_params(ctx))}.items():
            if params:
                with formatter.section(title):
                    records = (param.get_help_record(ctx) for param in params)
                    # Typer 0.20 escapes "[default: ...]" for Rich, even in plain help.
                    formatter.write_dl([(names, text.replace("\\[", "[")) for names, text in records])

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, list(args))  # the parser consumes its list
        except UsageError as error:
            if type(error).__name__ == "NoSuchOption":  # Typer does not export this class
                from weft.cli.unknown_options import add_advice

                add_advice(error, args, self.get_params(ctx))
            raise


def option_sections(params: list[Any]) -> dict[str, list[Any]]:
    """Return copies of the visible options by the title of their section.

    The copies lack the hidden aliases, which are torchrun's spellings with underscores.
    """
    required = []
    optional = {}
    for param in map(copy.copy, params):
        if param.param_type_name == "option" and not param.hidden:
            param.opts = [flag for flag in param.opts if "_" not in flag]
            if param.required:
                required.append(param)
            else:
                optional[param.opts[0]] = param
    return {"Required options": required, **_arrange(optional, OPTION_SECTIONS, "Options")}


def _arrange(items: dict[str, Any], table: dict[str, str], only_title: str) -> dict[str, list[Any]]:
    """Move ``items`` into the sections of ``table``, some of which may stay empty. A short list gets one section."""
    if len(items) <= MAX_UNGROUPED:
        return {only_title: list(items.values())}
    sections = {title: [items.pop(name) for name in names.split() if name in items] for title, names in table.items()}
    sections[next(iter(table))] += items.values()
    return sections
