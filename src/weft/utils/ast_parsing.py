"""Thread-safe parsing of Python source."""

import contextlib
import gc
import os
import threading
from collections.abc import Iterator

_LOCK = threading.RLock()
# A forked child must inherit neither the held lock nor the paused collector.
os.register_at_fork(before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release)


@contextlib.contextmanager
def thread_safe_parsing() -> Iterator[None]:
    """Pause garbage collection around code that calls ``ast.parse``.

    Some releases of Python 3.11 share the parser's depth counter between threads. If a finalizer lets another thread
    parse in the meantime, ``ast.parse`` raises SystemError (CPython issue 106905).
    """
    with _LOCK:
        was_enabled = gc.isenabled()
        try:
            gc.disable()
            yield
        finally:
            if was_enabled:
                gc.enable()
