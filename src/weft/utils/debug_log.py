"""Output of the ``weft`` logger, which records the decisions of the supervisor and the agents at the debug level."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator

from weft.utils.safe_text import sanitize


@contextlib.contextmanager
def debug_log(write: Callable[[str], object], template: str = "%(message)s") -> Iterator[None]:
    """Pass each record of the ``weft`` logger to ``write``, formatted with ``template``."""

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            with contextlib.suppress(OSError):  # a closed terminal must not interrupt supervision
                write(sanitize(self.format(record)))

    handler = Handler()
    handler.setFormatter(logging.Formatter(template))
    logger = logging.getLogger("weft")
    level = logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
