"""Fingerprints that let separately started processes check that they have the same settings and code."""

from __future__ import annotations

import msgspec

from weft.clusters.agents.versions import digest_of, versions
from weft.config import Config, is_reference
from weft.job.task_digest import file_of, main_file
from weft.utils.redaction import without_secrets

LEFT_OUT = ("task", "defaulted", "fitted", "unset", "task_settings", "format", "upgrades", "accept_lost_state")


def fingerprint(command: str, config: Config, run_dir: str = "") -> dict[str, str]:
    """Return a dict of strings that separately started processes compare to check that they run the same job.

    It holds ``command`` (such as "run" or "resume"), the settings and the code versions. Source files are identified by
    a hash of their content, because their paths may differ between hosts. Secrets are left out.
    """
    fields = msgspec.to_builtins(config, enc_hook=str)
    settings = {name: repr(value) for name, value in fields.items() if name not in LEFT_OUT}
    settings["pattern_options"] = repr(without_secrets(fields["pattern_options"]))
    settings["auto"] = repr(config.auto is not None)  # its number of workers may change
    files = [main_file(config.task)]
    if is_reference(config.pattern):
        files.append(file_of(config.pattern))
    return settings | {
        "command": command,
        "run-dir": run_dir or "the default",
        "task": config.task.name,
        "task options": repr(without_secrets(config.task.options)),
        "task source": digest_of([path for path in files if path]),
        **versions(),
    }
