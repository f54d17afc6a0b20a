"""A Prometheus endpoint that serves a run's metrics on the loopback address while it trains."""

from __future__ import annotations

from collections.abc import Iterable
from wsgiref.types import StartResponse, WSGIEnvironment

from weft.clusters.port_token import PortToken
from weft.errors import AddressInUse, ConfigError
from weft.events import Event, logged_values_of, losses_of, number
from weft.plan import Plan
from weft.report.run_state import RunState, activity_seconds

try:
    from prometheus_client import CollectorRegistry, Counter, Gauge, Info, make_wsgi_app, start_http_server
except ImportError as error:
    raise ConfigError(
        f"--metrics-port requires prometheus_client, which cannot be imported ({error}). "
        "Install it with `pip install prometheus-client`."
    ) from error

HOST = "127.0.0.1"
MEMBER = ("role", "member")


class MetricsServer:
    """An HTTP server that exposes a run's metrics to Prometheus (``--metrics-port``).

    Pass port 0 to use any free port. The run's plan shows the address, and the file with the bearer token. The
    constructor raises AddressInUse if the port cannot be bound.
    """

    name = "--metrics-port"

    def __init__(self, port: int) -> None:
        registry = CollectorRegistry()
        try:
            self._server, self._thread = start_http_server(port, HOST, registry)
        except OSError as error:
            raise AddressInUse(
                f"The metrics server cannot listen on {HOST}:{port} ({error.strerror}). Choose another "
                "--metrics-port, or 0 for any free port."
            ) from error
        port = self._server.server_port
        self._token = PortToken((HOST, port))
        self._app = make_wsgi_app(registry)
        self._server.set_app(self._serve)  # before the registry has any metrics
        self.choices = {"metrics": f"http://{HOST}:{port}/metrics (with the bearer token in {self._token.path})"}
        self._info = Info("weft_run", "Task, pattern and cluster of the run", registry=registry)
        self._step = Gauge("weft_step", "Updates applied so far", registry=registry)
        self._steps = Gauge("weft_steps", "Total updates planned", registry=registry)
        self._loss = Gauge("weft_train_loss", "Mean loss over the latest global batch", registry=registry)
        self._logged = Gauge("weft_train", "Latest values that the task has logged", ["metric"], registry=registry)
        self._eval = Gauge("weft_eval", "Latest validation metrics", ["metric"], registry=registry)
        self._examples = Counter("weft_examples", "Training examples processed by all workers", registry=registry)
        self._sent = Counter("weft_sent_bytes", "Bytes sent to other processes", MEMBER, registry=registry)
        self._seconds = Counter("weft_time_seconds", "Time spent per activity", [*MEMBER, "into"], registry=registry)
        self._cpu = Gauge("weft_cpu_percent", "CPU utilization (100 is one core)", MEMBER, registry=registry)
        self._rss = Gauge("weft_rss_bytes", "Resident memory of the process", MEMBER, registry=registry)
        self._gpu = Gauge("weft_gpu_bytes", "GPU memory reserved by the process", MEMBER, registry=registry)
        self._events = Counter("weft_events", "Events by kind", ["kind"], registry=registry)
        self._state = RunState()

    def _serve(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if self._token.admits(environ.get("HTTP_AUTHORIZATION", "").removeprefix("Bearer ")):
            return list(self._app(environ, start_response))
        start_response("401 Unauthorized", [("WWW-Authenticate", "Bearer")])
        return [b"Send the bearer token from the file that the run's plan names.\n"]

    def on_plan(self, plan: Plan) -> None:
        self._info.info({"task": plan.task, "pattern": plan.pattern, "cluster": plan.cluster})
        self._steps.set(plan.steps)

    def on_event(self, event: Event) -> None:
        values = event.values
        sender = (event.role, str(event.member))
        self._state.add(event)
        self._step.set(self._state.step)
        self._events.labels(event.kind).inc()
        for _, loss in losses_of(event):
            self._loss.set(loss)
        for name, _, mean in logged_values_of(event):
            self._logged.labels(name).set(mean)
        match event.kind:
            case "ticks":
                self._sent.labels(*sender).inc(values.get("bytes_sent", 0))
                for name, seconds in activity_seconds(event).items():
                    self._seconds.labels(*sender, name).inc(seconds)
                if event.member == self._state.speed.reporter:  # several processes report the same examples
                    self._examples.inc(values.get("examples", 0))
            case "eval":
                for name, value in values.items():
                    self._eval.labels(name).set(number(value))
            case "usage":
                self._cpu.labels(*sender).set(values["cpu_percent"])
                self._rss.labels(*sender).set(values["rss_bytes"])
                if "gpu_bytes" in values:
                    self._gpu.labels(*sender).set(values["gpu_bytes"])

    def close(self) -> None:
        self._token.close()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
