"""A mailbox in a bucket."""

import numpy as np
import pytest
from loops import working

import offbeat


@pytest.mark.soak
def test_a_run_over_a_bucket_matches_the_virtual_run(monkeypatch):
    pytest.importorskip("s3fs")
    server = pytest.importorskip("moto.server").ThreadedMotoServer(port=0)
    server.start()
    for key, value in {
        "AWS_ENDPOINT_URL": "http://{}:{}".format(*server.get_host_and_port()),
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_DEFAULT_REGION": "us-east-1",
    }.items():
        monkeypatch.setenv(key, value)
    try:
        import s3fs

        s3fs.S3FileSystem().mkdir("bucket")
        task = "quadratic(5, noise=0.3)", "pure(lr=0.05)", "1 lognormal(1.0)"
        options = {"stop": {"steps": 40}, "seed": 3}
        engine = {"name": "zmq", "bind": "s3://bucket/run", "processes": 0, "suspect_after_s": 5.0}
        with working("s3://bucket/run"):
            result = offbeat.run(*task, engine=engine, clock="virtual", **options)
        np.testing.assert_array_equal(result.x, offbeat.run(*task, **options).x)
        with pytest.raises(offbeat.StorageError, match="cannot be used as a mailbox"):
            offbeat.run(*task, engine=engine | {"bind": "s3://other/run"}, **options)
    finally:
        server.stop()
