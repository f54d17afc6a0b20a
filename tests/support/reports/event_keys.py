"""A check of the keys of events."""

from __future__ import annotations

import typing

from weft import events

PAYLOADS = {events.kind_of(name): value for name, value in vars(events).items() if name[1:].endswith("Payload")}


def check_keys(kind: str, keys: set[str], is_complete: bool) -> None:
    if typing.is_typeddict(PAYLOADS[kind]):
        hints = typing.get_type_hints(PAYLOADS[kind], include_extras=True)
        required = {key for key, hint in hints.items() if typing.get_origin(hint) is not typing.NotRequired}
        assert keys <= hints.keys(), kind
        assert not is_complete or required <= keys, kind
