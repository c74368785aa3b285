"""A local S3 server for tests, which uses real HTTP on the loopback interface."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest


@contextmanager
def s3_server() -> Iterator[str]:
    """Run the server on a free port and yield its URL."""
    from moto.server import ThreadedMotoServer  # Slow to import, and only long tests need it.

    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    try:
        yield f"http://{host}:{port}"
    finally:
        server.stop()


def use_s3(monkeypatch: pytest.MonkeyPatch, endpoint: str) -> None:
    """Point S3 clients at `endpoint` through the standard environment variables, as a volunteer would."""
    for name, value in {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_DEFAULT_REGION": "us-east-1",
    }.items():
        monkeypatch.setenv(name, value)


def make_bucket(name: str) -> str:
    """Create a bucket on the configured server and return the URL of a folder in it."""
    import boto3

    boto3.client("s3").create_bucket(Bucket=name)
    return f"s3://{name}/some/folder"
