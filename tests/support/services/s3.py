"""An S3 server on loopback, behind a proxy that injects faults and records requests.

The proxy also enforces what providers document and moto leaves out: keys expire, the parts of an upload must be equal
(Cloudflare R2), and listings of uploads have pages.

The server is moto. To use another, such as SeaweedFS, set WEFT_TEST_S3_PORT to its port on 127.0.0.1.
``python -m tests.support.services.s3 ADDRESS`` serves the bucket "runs" on a virtual host, and prints each upload.
"""

import contextlib
import http.client
import logging
import os
import re
import secrets
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import parse_qs, urlsplit

import pytest

SERVER = __file__  # as a program, this module serves on a virtual host
PORT = 9000  # on a virtual host
ERRORS = {
    400: "ExpiredToken",
    401: "Unauthorized",
    403: "InvalidAccessKeyId",
    500: "InternalError",
    501: "NotImplemented",
    503: "SlowDown",
}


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


def error_response(status, code):
    return status, {}, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode()


def page_of_uploads(listing, query, count):
    """Return up to ``count`` uploads of a complete listing, beginning after the markers in ``query``."""
    after = query.get("key-marker", [""])[0], query.get("upload-id-marker", ["~"])[0]
    found = re.findall("<Upload>.*?</Upload>", listing.decode(), re.DOTALL)
    uploads = sorted(tuple(re.search(f"<{tag}>(.*?)<", each)[1] for tag in ("Key", "UploadId")) for each in found)
    uploads = [each for each in uploads if each > after]
    text = "".join("<Upload><Key>{}</Key><UploadId>{}</UploadId></Upload>".format(*each) for each in uploads[:count])
    if len(uploads) > count:
        markers = "<NextKeyMarker>{}</NextKeyMarker><NextUploadIdMarker>{}</NextUploadIdMarker>"
        text += "<IsTruncated>true</IsTruncated>" + markers.format(*uploads[count - 1])
    return f"<ListMultipartUploadsResult>{text}</ListMultipartUploadsResult>".encode()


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
        status, headers, data = error_response(fault, ERRORS[fault]) if fault in ERRORS else self.answer(body)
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

    def answer(self, body):
        server = self.server
        query = parse_qs(urlsplit(self.path).query, keep_blank_values=True)
        if server.valid_key and f"Credential={server.valid_key}/" not in self.headers["Authorization"]:
            return error_response(server.expired_status, ERRORS[server.expired_status])
        if self.command == "PUT" and "If-None-Match" in self.headers and server.conditions:
            if server.conditions != "ignored":
                return error_response(*server.conditions)
            del self.headers["If-None-Match"]
        if "uploadId" in query:
            sizes = server.part_sizes.setdefault(query["uploadId"][0], {})
            if self.command == "PUT":
                sizes[int(query["partNumber"][0])] = len(body)
            elif self.command == "POST" and any(sizes[number] != sizes[1] for number in range(1, len(sizes))):
                return error_response(400, "InvalidPart")

        del self.headers["Expect"]
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.upstream, 60)) as upstream:
            upstream.request(self.command, self.path, body, dict(self.headers))
            response = upstream.getresponse()
            data = response.read()
        if self.command == "GET" and "uploads" in query and response.status == 200:
            return 200, {}, page_of_uploads(data, query, server.uploads_per_page)
        return response.status, {name.lower(): value for name, value in response.getheaders()}, data

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward


class S3(ThreadingHTTPServer):
    """The proxy, with a client that bypasses it.

    ``fault(request)`` may block, and returns None, a status in ERRORS, "drop" for no answer, or "cut" for half of it.
    ``conditions`` is None for conditional writes, "ignored", or the status and the code with which they are rejected.
    With a ``valid_key``, requests with any other key get ``expired_status``.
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
        self.conditions = None
        self.valid_key = None
        self.expired_status = 400
        self.part_sizes = {}
        self.uploads_per_page = 1000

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


@pytest.fixture
def renew_key(s3, tmp_path, monkeypatch):
    """A function that expires the current key, and writes the next one to the credentials file."""
    file = tmp_path / "credentials"
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")

    def renew():
        key = f"dummy-{secrets.token_hex(4)}"
        file.write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=dummy-secret\n")
        s3.valid_key = key

    renew()
    return renew


if __name__ == "__main__":
    server = S3(sys.argv[1], PORT)
    server.new_bucket("runs")
    server.fault = lambda request: request.method == "PUT" and print(f"{request.client} {request.path}\n", end="")
    sys.stdout.reconfigure(line_buffering=True)
    print("ready")
    server.serve_forever()
