"""An S3 server on loopback, behind a proxy that injects faults and records requests.

The server is moto. To use another, such as SeaweedFS, set WEFT_TEST_S3_PORT to its port on 127.0.0.1.
``python -m tests.support.s3 ADDRESS`` serves the bucket "runs" on a virtual host, and prints each upload.
"""

import contextlib
import http.client
import logging
import os
import secrets
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

import pytest

PORT = 9000  # on a virtual host
ERRORS = {403: "InvalidAccessKeyId", 500: "InternalError", 503: "SlowDown"}


def environment(address, port):
    """Return the variables with which no client looks for another host or for the user's credentials."""
    return {
        "AWS_ENDPOINT_URL": f"http://{address}:{port}",
        "AWS_ACCESS_KEY_ID": "dummy-id",
        "AWS_SECRET_ACCESS_KEY": "dummy-secret",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "no_proxy": "*",
    }


class Request(NamedTuple):
    client: str
    method: str
    path: str


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def forward(self):
        request = Request(self.client_address[0], self.command, self.path)
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        fault = self.server.fault(request)
        if fault == "drop" or len(body) < length:
            self.close_connection = True
            return
        if fault in ERRORS:
            status = fault
            data = f"<Error><Code>{ERRORS[fault]}</Code><Message>{ERRORS[fault]}</Message></Error>".encode()
            headers = {}
        else:
            del self.headers["Expect"]
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.server.upstream, 60)) as upstream:
                upstream.request(self.command, self.path, body, dict(self.headers))
                response = upstream.getresponse()
                status = response.status
                data = response.read()
                headers = {name.lower(): value for name, value in response.getheaders()}
        self.server.requests.append(request)
        self.server.bytes_served += len(data)
        self.send_response_only(status)
        for name, value in ({"content-length": len(data)} | headers).items():
            if name not in ("connection", "transfer-encoding"):
                self.send_header(name, value)
        self.end_headers()
        if fault == "cut":
            data = data[: len(data) // 2]
            self.close_connection = True
        if self.command != "HEAD":
            self.wfile.write(data)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward


class S3(ThreadingHTTPServer):
    """The proxy, with a client that bypasses it.

    ``fault(request)`` may block, and returns None, a status in ERRORS, "drop" for no answer, or "cut" for half of it.
    """

    request_queue_size = 128

    def __init__(self, address="127.0.0.1", port=0):
        import boto3
        from botocore.config import Config
        from moto.server import ThreadedMotoServer

        super().__init__((address, port), Handler)
        self.upstream = int(os.environ.get("WEFT_TEST_S3_PORT", 0)) if not port else 0
        if not self.upstream:
            logging.getLogger("werkzeug").setLevel(logging.ERROR)
            moto = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
            moto.start()
            self.upstream = moto.get_host_and_port()[1]
        self.client = boto3.client(
            "s3",
            "us-east-1",
            endpoint_url=f"http://127.0.0.1:{self.upstream}",
            aws_access_key_id="dummy-id",
            aws_secret_access_key="dummy-secret",
            config=Config(proxies={}),
        )

    def handle_error(self, *_):
        """Ignore clients that were killed."""

    def new_bucket(self, name):
        self.client.create_bucket(Bucket=name)
        self.bucket = name
        self.url = f"s3://{name}"
        self.fault = lambda request: None
        self.requests = []
        self.bytes_served = 0

    def objects(self, prefix=""):
        listing = self.client.list_objects_v2(Bucket=self.bucket, Prefix=prefix)
        return sorted(each["Key"] for each in listing.get("Contents", []))

    def get(self, key):
        return self.client.get_object(Bucket=self.bucket, Key=key)["Body"].read()

    def put(self, key, data):
        self.client.put_object(Bucket=self.bucket, Key=key, Body=data)


@pytest.fixture(scope="session")
def s3_server(tmp_path_factory):
    pytest.importorskip("moto")
    with S3() as server:
        server.cache = tmp_path_factory.mktemp("cache")
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def s3(s3_server, monkeypatch):
    """An empty bucket at ``s3.url``. Weft's local cache is under ``s3.cache``."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
        monkeypatch.delenv(name)
    for name, value in environment(*s3_server.server_address).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("XDG_CACHE_HOME", str(s3_server.cache))
    s3_server.new_bucket(f"test-{secrets.token_hex(4)}")
    return s3_server


if __name__ == "__main__":
    server = S3(sys.argv[1], PORT)
    server.new_bucket("runs")
    server.fault = lambda request: request.method == "PUT" and print(f"{request.client} {request.path}\n", end="")
    sys.stdout.reconfigure(line_buffering=True)
    print("ready")
    server.serve_forever()
