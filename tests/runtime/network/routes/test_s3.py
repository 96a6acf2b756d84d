"""A mailbox in a bucket, on a local S3 server."""

import time
from contextlib import closing
from types import SimpleNamespace

import numpy as np
import pytest
from loops import working

import offbeat
from offbeat.runtime.network.routes import mailbox_store
from offbeat.runtime.network.routes.mailbox import Holder
from offbeat.runtime.network.routes.mailbox_store import Lease, Letters

ADDRESS = "s3://bucket/run"
pytestmark = pytest.mark.soak


@pytest.fixture(scope="module")
def s3():
    s3fs = pytest.importorskip("s3fs")
    server = pytest.importorskip("moto.server").ThreadedMotoServer("127.0.0.1", 0)
    server.start()
    with pytest.MonkeyPatch.context() as patch:
        for key, value in {
            "AWS_ENDPOINT_URL": "http://{}:{}".format(*server.get_host_and_port()),
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }.items():
            patch.setenv(key, value)
        try:
            store = s3fs.S3FileSystem()
            store.mkdir("bucket")
            yield store
        finally:
            server.stop()


def record_requests(s3, monkeypatch):
    """Return a growing list of each request's operation, key and time."""
    from aiobotocore.client import AioBaseClient

    requests, call = [], AioBaseClient._make_api_call

    async def record(client, operation, arguments):
        requests.append((operation, arguments.get("Key"), time.monotonic()))
        return await call(client, operation, arguments)

    monkeypatch.setattr(AioBaseClient, "_make_api_call", record)
    return requests


def test_a_run_over_a_bucket_matches_the_virtual_run(s3):
    task = "quadratic(5, noise=0.3)", "pure(lr=0.05)", "1 lognormal(1.0)"
    options = {"stop": {"steps": 12}, "seed": 3}
    engine = {"name": "zmq", "bind": ADDRESS, "processes": 0, "suspect_after_s": 5.0}
    with working(ADDRESS):
        result = offbeat.run(*task, engine=engine, clock="virtual", **options)
    np.testing.assert_array_equal(result.x, offbeat.run(*task, **options).x)
    with pytest.raises(offbeat.StorageError, match="cannot be used as a mailbox"):
        offbeat.run(*task, engine=engine | {"bind": "s3://other/run"}, **options)


def test_a_lease_is_written_less_than_once_a_second(s3, monkeypatch):
    """That is the limit of Google Cloud Storage for one object."""
    monkeypatch.setattr(Letters, "trial", lambda letters: 0.0)
    requests = record_requests(s3, monkeypatch)
    with closing(Holder("s3://bucket/lease")) as holder:
        holder.open(holder.endpoint, SimpleNamespace(run="a", incarnation=1), suspect_after_s=0.5)
        while holder.letters.lease().count < 2:
            time.sleep(0.5)
    writes_s = [at_s for *request, at_s in requests if request == ["PutObject", "lease/lease"]]
    assert min(np.diff(writes_s)) > 1.0


@pytest.mark.brief
def test_an_idle_poll_and_a_lease_cost_one_request_each(s3, monkeypatch):
    letters, lease = Letters("s3://bucket/idle"), Lease("0" * 16, "a", 1, 5.0)
    letters.take(lease)
    letters.read()
    requests = record_requests(s3, monkeypatch)
    assert (letters.read(), letters.lease()) == ([], lease)
    assert [operation for operation, *_ in requests] == ["ListObjectsV2", "GetObject"]
    letters.clear(letters.box)
    assert s3.find("bucket/idle") == ["bucket/idle/lease"]


def test_files_that_cannot_be_deleted_are_reported_once(s3, monkeypatch, caplog):
    """S3 answers a denied DeleteObjects with status 200 and a list of errors."""
    from aiobotocore.client import AioBaseClient
    from botocore.exceptions import ClientError

    call, denied = AioBaseClient._make_api_call, {"Code": "AccessDenied", "Message": "Denied"}

    async def deny(client, operation, arguments):
        if operation == "DeleteObjects":
            return {"Errors": [denied | key for key in arguments["Delete"]["Objects"]]}
        if operation == "DeleteObject":
            raise ClientError({"Error": denied}, operation)
        return await call(client, operation, arguments)

    monkeypatch.setattr(AioBaseClient, "_make_api_call", deny)
    monkeypatch.setattr(mailbox_store, "REMOVAL_S", 0.0)
    letters = Letters("s3://bucket/denied")
    letters.write({letters.box: [(b"1", [b"once"])]})
    assert [len(letters.read()) for _ in range(3)] == [1, 0, 0]
    assert sum("cannot be deleted (Denied)" in message for message in caplog.messages) == 1
