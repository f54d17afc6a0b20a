"""Makes a run look as if an earlier release had stored it."""

import json

from weft.events import read_events

NOTICE = "This run last trained with an earlier version of Weft. "
#: What the last release with format 1 of config.json stored for a new run.
FLAGS = """
    gathers_bf16 keys_examples computes_order task_hooks groups_lengths counts_rows casts_under_autocast reduces_chunks
    spreads_tables casts_grouped_products
"""


def store_as_format_1(run_dir, *lacking):
    """Rewrite the run's config.json, without the fields ``lacking``."""
    path = run_dir / "config.json"
    config = json.loads(path.read_text()) | dict.fromkeys(FLAGS.split(), True)
    if config["auto"]:
        config["auto"]["may_switch"] = "may_switch" not in lacking
    for name in {"format", "upgrades", "accepts_differences", *lacking} - {"may_switch"}:
        del config[name]
    path.write_text(json.dumps(config))


def notices_in(run_dir):
    """Return what the run's resumes have said about upgrades."""
    texts = [event.values["text"] for event in read_events(run_dir / "events.jsonl") if event.kind == "warning"]
    return [text.removeprefix(NOTICE) for text in texts if text.startswith(NOTICE)]
