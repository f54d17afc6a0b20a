"""The faults that `weft chaos` triggers inside a process by sending it a signal."""

from __future__ import annotations

import signal
import threading

import psutil

from weft.machine.linux import reset_connection

SIGNALS = {
    "kill": signal.SIGKILL,
    "freeze": signal.SIGSTOP,
    "hang": signal.SIGRTMIN + 4,
    "reset": signal.SIGRTMIN + 5,
    "corrupt": signal.SIGRTMIN + 6,
}


def install_fault_handlers() -> None:
    """Handle the signals of the faults. Hooks are registered only on a signal, so training is unchanged until then."""
    import torch  # the launcher imports this module too
    from torch.nn.modules.module import register_module_forward_hook

    def block(*_: object) -> None:
        threading.Event().wait()

    def hang(*_: object) -> None:
        register_module_forward_hook(block)

    def reset(*_: object) -> None:
        for connection in psutil.Process().net_connections("tcp"):
            if connection.raddr:
                reset_connection(connection.fd)

    def corrupt(*_: object) -> None:
        def corrupt_gradient(module: object, inputs: object, output: object) -> None:
            if isinstance(output, torch.Tensor) and output.requires_grad:
                output.register_hook(lambda grad: grad * torch.nan)
                hook.remove()

        hook = register_module_forward_hook(corrupt_gradient)

    for handler in (hang, reset, corrupt):
        signal.signal(SIGNALS[handler.__name__], handler)
