"""Starts Python commands by forking a template process that has already imported torch.

Once ``Templates.install`` has run, ``subprocess.Popen`` sends Python commands to a template. The template forks twice
while the caller is a subreaper, so the command becomes the caller's own child, and signals, pipes and exit statuses
work as usual. Each command keeps a fresh copy of the template as a child, from which its own Python commands start.

A command starts in a new interpreter if a fork cannot reproduce it, for example because of an interpreter option or a
variable that is read on import. These differences remain: ``/proc`` shows the template's command line and environment,
the command has that extra child, torch starts with one thread, and all processes share a hash seed.

This file is also the template's program, so it imports nothing from ``tests``.
"""

from __future__ import annotations

import builtins
import contextlib
import ctypes
import fcntl
import gc
import importlib
import inspect
import io
import os
import pickle
import runpy
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import types
from pathlib import Path

from weft.machine.linux import PR_SET_CHILD_SUBREAPER, die_with_parent, enter_namespace

#: Prefixes of the variables that Python or a preloaded library reads at startup.
READ_ON_IMPORT = (
    *("PYTHON", "LC_", "LANG", "LD_", "MALLOC_", "GLIBC_"),
    *("TORCH_", "PYTORCH_", "NUMBA_", "HF_", "TRANSFORMERS_", "SIMULATED_"),
)
#: Variables with those prefixes that may differ from the template's.
READ_LATER = ("PYTHONUNBUFFERED", "TORCH_NCCL_ASYNC_ERROR_HANDLING")
#: Thread pools do not survive a fork.
SINGLE_THREADED = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
FORK_SERVER = "weft.clusters.fork_server"
#: Modules that do not import torch, and start faster than a fork of a large process exits.
LIGHT_MODULES = ("weft.clusters.agents.keeper", "weft.report.trackers")
MAX_TEMPLATES = 4
MAX_REQUEST_BYTES = 1 << 17
MAX_FDS = 64
FIRST_SPARE_FD = 512
TIMEOUT_S = 200.0  # includes the template's imports

execute_child = subprocess.Popen._execute_child


def import_variables(env):
    """Return the variables in ``env`` that a command must share with its template."""
    env = {"PYTHONHASHSEED": "0"} | dict(env)  # the seed that Weft gives its workers by default
    return {name: value for name, value in env.items() if name.startswith(READ_ON_IMPORT) and name not in READ_LATER}


def parse_command(args, env):
    """Return the network namespace, the interpreter's options and the rest of a Python command, or else None."""
    words = [os.fspath(word) for word in args]
    namespace = None
    if words[0] == "nsenter" and words[1].startswith("--net=") and words[2:4] == ["--preserve-credentials", "--"]:
        namespace = words[1].removeprefix("--net=")
        words = words[4:]

    program = Path(shutil.which(words[0], path=env.get("PATH")) or words[0])
    if program.parent != Path(sys.executable).parent:
        return None
    if program.name in ("weft", "torchrun"):
        return namespace, [], [str(program), *words[1:]]
    if not program.name.startswith("python"):
        return None

    options = []
    words = words[1:]
    while words and words[0] in ("-u", "-P"):
        options.append(words.pop(0))
    if not words or (words[0].startswith("-") and words[0] not in ("-m", "-c")):
        return None
    if words[0] == "-m" and words[1] in LIGHT_MODULES:
        return None
    return namespace, options, words


def request_for(popen):
    """Return the request that reproduces these arguments of ``Popen``, or None if a fork cannot."""
    env = dict(os.environ if popen.env is None else popen.env)
    cwd = os.path.abspath(popen.cwd or ".")
    is_unusual = popen.shell or popen.executable or not popen.close_fds or popen.uid or popen.umask != -1
    if is_unusual or isinstance(popen.args, str | os.PathLike) or not os.path.isdir(cwd):
        return None
    if popen.preexec_fn is not None:
        function = getattr(popen.preexec_fn, "func", popen.preexec_fn)
        if function.__module__ not in ("weft.machine.linux", "resource"):  # the template can unpickle only these
            return None
    command = parse_command(popen.args, env)
    if command is None:
        return None

    streams = (popen.p2cread, popen.c2pwrite, popen.errwrite)
    fds = {target: target if fd == -1 else fd for target, fd in enumerate(streams)}
    fds |= {fd: fd for fd in popen.pass_fds}
    namespace, options, words = command
    return types.SimpleNamespace(
        parent=os.getpid(),
        namespace=namespace,
        options=options,
        words=words,
        env={name: os.fspath(value) for name, value in env.items()},
        cwd=cwd,
        fds=fds,  # the caller's descriptor for each one of the command
        preexec_fn=popen.preexec_fn,
        start_new_session=popen.start_new_session,
        process_group=popen.process_group,
        blocked=signal.pthread_sigmask(signal.SIG_BLOCK, []),
        ignored=[number for number in signal.valid_signals() if signal.getsignal(number) == signal.SIG_IGN],
    )


class Template:
    """The connection to a template process, which is a child of this process."""

    def __init__(self, pid, connection, variables):
        self.pid = pid
        self.connection = connection
        self.variables = variables

    @classmethod
    def start(cls, modules, variables):
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        env = {name: value for name, value in os.environ.items() if not name.startswith(READ_ON_IMPORT)}
        command = [sys.executable, "-P", __file__, str(theirs.fileno()), *modules]
        with theirs, open(os.devnull, "r+") as null:
            theirs.set_inheritable(True)
            streams = [(os.POSIX_SPAWN_DUP2, null.fileno(), fd) for fd in (0, 1)]
            pid = os.posix_spawn(sys.executable, command, env | variables | SINGLE_THREADED, file_actions=streams)
        return cls(pid, ours, variables)

    def spawn(self, request):
        """Start the command as a child of this process, and return its PID."""
        ours, theirs = socket.socketpair()
        with ours, adopting_orphans():
            with theirs:
                socket.send_fds(self.connection, [pickle.dumps(request)], [theirs.fileno(), *request.fds.values()])
            ours.settimeout(TIMEOUT_S)
            reply = ours.recv(32)
        if not reply:
            raise RuntimeError(f"The template process failed to start {request.words}. See its error output.")
        return int(reply)

    def close(self):
        self.connection.close()
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)


class Templates:
    """The templates of one process. Only that process uses them, and not its forks.

    Attributes:
        modules: What a new template imports, or None to use the existing templates only.
    """

    def __init__(self):
        self.owner = os.getpid()
        self.modules = None
        self.running = {}  # the most recently used one is last
        self._lock = threading.Lock()

    def install(self):
        def patched(process, *args):
            arguments = inspect.signature(execute_child).bind(process, *args).arguments
            popen = types.SimpleNamespace(**arguments)
            pid = self._spawn(popen) if os.getpid() == self.owner else None
            if pid is None:
                execute_child(process, *args)
                return
            process.pid = pid
            process._child_created = True
            pipes = (popen.p2cread, popen.p2cwrite, popen.c2pread, popen.c2pwrite, popen.errread, popen.errwrite)
            process._close_pipe_fds(*pipes)

        subprocess.Popen._execute_child = patched

    def uninstall(self):
        subprocess.Popen._execute_child = execute_child

    def _spawn(self, popen):
        request = request_for(popen)
        if request is None:
            return None
        with self._lock:
            template = self._template_for(import_variables(request.env))
            return template.spawn(request) if template else None

    def _template_for(self, variables):
        key = (self.modules, frozenset(variables.items()))
        if key in self.running:
            self.running[key] = self.running.pop(key)
        elif self.modules is not None:
            if len(self.running) == MAX_TEMPLATES:
                self.running.pop(next(iter(self.running))).close()
            self.running[key] = Template.start(self.modules, variables)
        return self.running.get(key)

    def close(self):
        while self.running:
            self.running.popitem()[1].close()


#: The templates of the test process.
TEMPLATES = Templates()


@contextlib.contextmanager
def adopting_orphans():
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


# The template's side


def serve(connection):
    """Fork a process for each request. Only those processes return, each with its request and descriptors."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # tests signal whole process groups
    while True:
        data, fds, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, MAX_FDS)
        if not data:
            os._exit(0)
        if (middle := os.fork()) == 0:
            if os.fork() != 0:
                os._exit(0)
            connection.close()
            return pickle.loads(data), fds
        for fd in fds:
            os.close(fd)
        os.waitpid(middle, 0)


def wait_for_adoption(parent):
    until = time.monotonic() + TIMEOUT_S
    while os.getppid() != parent:
        if time.monotonic() > until or not os.path.exists(f"/proc/{parent}"):
            os._exit(1)
        time.sleep(0.001)


def fork_command(connection, variables):
    """Serve requests, and return in each command's process once it is ready to run."""
    while True:
        request, (reply, *fds) = serve(connection)
        wait_for_adoption(request.parent)
        if request.namespace:
            enter_namespace(request.namespace)
        if request.start_new_session:
            os.setsid()
        if request.process_group >= 0:
            os.setpgid(0, request.process_group)
        if request.preexec_fn:
            request.preexec_fn()
        os.write(reply, str(os.getpid()).encode())
        os.close(reply)
        if FORK_SERVER in request.words[:2]:  # it starts no Python commands, and manages all of its children
            set_descriptors(dict(zip(request.fds, fds)))
            return request

        # Keep a copy of the template for the command's own children.
        ours, connection = socket.socketpair(type=socket.SOCK_SEQPACKET)
        command = os.getpid()
        if (pid := os.fork()) == 0:
            die_with_parent(command)
            for fd in (ours.detach(), *fds):
                os.close(fd)
            continue
        connection.close()
        ours = socket.socket(fileno=moved_aside(ours.detach()))
        set_descriptors(dict(zip(request.fds, fds)))
        templates = Templates()
        templates.running[None, frozenset(variables.items())] = Template(pid, ours, variables)
        templates.install()
        return request


def moved_aside(fd):
    """Give a descriptor a high number, which the command does not expect for one of its own."""
    copy = fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, FIRST_SPARE_FD)
    os.close(fd)
    return copy


def set_descriptors(fds):
    for target, fd in [(target, moved_aside(fd)) for target, fd in fds.items()]:
        os.dup2(fd, target)
        os.close(fd)


def reseed():
    """Seed the global generators from the operating system, as importing their libraries does."""
    sys.modules["numpy"].random.seed()
    sys.modules["torch"].default_generator.seed()


def reset_interpreter(request):
    """Set up what a new interpreter would inherit from its parent or derive from its environment."""
    os.environ.clear()
    os.environ.update(request.env)
    os.chdir(request.cwd)
    tempfile.tempdir = None
    importlib.invalidate_caches()

    is_unbuffered = "-u" in request.options or bool(request.env.get("PYTHONUNBUFFERED"))
    sys.stdin = sys.__stdin__ = open(0, closefd=False)  # noqa: SIM115
    for fd, name in ((1, "stdout"), (2, "stderr")):
        raw = open(fd, "wb", buffering=0 if is_unbuffered else -1, closefd=False)  # noqa: SIM115
        stream = io.TextIOWrapper(
            raw,
            encoding=getattr(sys, name).encoding,
            errors=getattr(sys, name).errors,
            line_buffering=fd == 2 or os.isatty(fd),
            write_through=is_unbuffered,
        )
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)

    reseed()
    if request.words[:2] == ["-m", FORK_SERVER] and request.words[-1] == "bare":  # its children would import torch
        server = os.getpid()
        os.register_at_fork(after_in_child=lambda: os.getppid() == server and reseed())

    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if number in request.ignored else default)
    signal.pthread_sigmask(signal.SIG_SETMASK, request.blocked)


def run_as_main(request):
    main = types.ModuleType("__main__")
    main.__builtins__ = builtins
    sys.modules["__template__"] = sys.modules["__main__"]  # keeps this file's globals alive
    sys.modules["__main__"] = main
    sys.orig_argv = [sys.executable, *request.options, *request.words]

    def prepend_path(folder):
        if "-P" not in request.options and not request.env.get("PYTHONSAFEPATH"):
            sys.path.insert(0, folder)

    match request.words:
        case ["-m", module, *args]:
            sys.argv = ["-m", *args]
            prepend_path(request.cwd)
            if not hasattr(sys.modules.get(module), "__path__"):
                sys.modules.pop(module, None)  # runpy warns about a module that is already imported
            runpy._run_module_as_main(module)
        case ["-c", code, *args]:
            sys.argv = ["-c", *args]
            prepend_path("")
            exec(compile(code, "<string>", "exec", dont_inherit=True), vars(main))
        case [script, *_]:
            sys.argv = list(request.words)
            prepend_path(os.path.dirname(os.path.realpath(script)))
            main.__file__ = os.path.abspath(script)
            exec(compile(Path(script).read_bytes(), main.__file__, "exec", dont_inherit=True), vars(main))


def main():
    connection = socket.socket(fileno=int(sys.argv[1]))
    variables = import_variables(os.environ)
    gc.disable()
    for module in ("numpy.random", "torch", *sys.argv[2:]):
        importlib.import_module(module)
    gc.freeze()
    gc.enable()

    request = fork_command(connection, variables)
    reset_interpreter(request)
    run_as_main(request)


if __name__ == "__main__":
    main()
