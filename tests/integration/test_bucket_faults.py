"""Requests to an S3 backup target outlast faults that pass, and fail at once for those that do not."""

import random
import signal
import subprocess
import sys
import threading
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
from tests.support.faulty_bucket import FAULTS, error_reply, faulty_bucket
from tests.support.waiting import until

from comity.backup import request_policy
from comity.backup.archive import Archive
from comity.backup.errors import OutageError, TargetError
from comity.backup.format import WHOLE, Pack, PackName
from comity.backup.request_policy import Patience
from comity.backup.spool import Spool
from comity.backup.targets import Bucket
from comity.chaos.ports import free_ports

pytestmark = pytest.mark.no_processes

pytest.importorskip("obstore")

URL = "s3://bucket/prefix"
DATA = random.Random(1).randbytes(2 << 20)
NAME = PackName("run", 1, 1, 1000, WHOLE)


@pytest.fixture
def server(monkeypatch):
    # Only a test that lowers these limits may depend on the speed of the machine.
    limits = {"FIRST_PAUSE_S": 0.001, "MAX_PAUSE_S": 0.01, "STALL_S": 60.0, "BRIEF": Patience(60.0, 60.0)}
    for name, value in limits.items():
        monkeypatch.setattr(request_policy, name, value)
    with faulty_bucket(monkeypatch) as server:
        yield server


def test_permanent_error_is_not_repeated_and_keeps_its_code_and_message(server):
    bucket, requests = Bucket(URL), []
    calls = [partial(bucket.put, "name", b""), partial(bucket.get, "name"), bucket.sizes]
    for status, code in ((403, "InvalidAccessKeyId"), (404, "NoSuchBucket"), (400, "ExpiredToken")):
        server.fault = lambda *request, reply=error_reply(status, code): requests.append(request) or reply  # noqa: B008
        for call in calls:
            with pytest.raises(TargetError, match=f"used: {code}: It failed: [^<\n]*$"):
                call()
    assert len(requests) == 9
    server.fail_next()
    assert bucket.get("name") is bucket.get_start("name", 1) is None


@pytest.mark.parametrize("fault", FAULTS)
def test_every_request_outlasts_a_fault(server, monkeypatch, fault):
    if "stall" in fault:
        monkeypatch.setattr(request_policy, "STALL_S", 0.05)
    bucket, server.objects = Bucket(URL), {"prefix/whole": b"some data", "prefix/start": b"some data"}
    # Each request has its own path, so that a late attempt cannot take the fault of the next request.
    for path, call, expected in [
        ("whole", partial(bucket.get, "whole"), b"some data"),
        ("start", partial(bucket.get_start, "start", 4), b"some"),
        ("missing", partial(bucket.get, "missing"), None),
        ("list-type", bucket.sizes, {"whole": 9, "start": 9}),
        ("delete", partial(bucket.delete, ["whole", "start", "missing"]), None),
        ("new", partial(bucket.put, "new", b"data"), None),
    ]:
        server.fail_next(fault, path=path)
        assert call() == expected
    assert (server.injected[fault], server.objects, bucket.trouble) == (6, {"prefix/new": b"data"}, "")


@pytest.mark.parametrize("body", [b"<ListBucketResult><Contents><Key>prefix/a", b"<Contents></Key>"])
def test_broken_reply_with_status_200_is_requested_again(server, body):
    bucket, server.objects = Bucket(URL), {"prefix/a": b"1"}
    server.fail_next((200, {}, body))
    assert bucket.sizes() == {"a": 1}
    server.fail_next((200, {}, body))
    bucket.delete(["a", "b"])
    assert not server.objects


def test_deletion_is_repeated_only_if_the_error_of_a_key_may_pass(server):
    def fail_with(code):
        error = f"<Error><Key>prefix/a</Key><Code>{code}</Code><Message>It failed.</Message></Error>"
        server.fail_next((200, {}, f"<DeleteResult>{error}</DeleteResult>".encode()))

    bucket, server.objects = Bucket(URL), {"prefix/a": b"", "prefix/b": b""}
    fail_with("AccessDenied")
    with pytest.raises(TargetError, match="AccessDenied"):
        bucket.delete(["a", "b"])
    fail_with("ServiceUnavailable")
    bucket.delete(["a", "b"])
    assert not server.objects


@pytest.mark.parametrize(("status", "may_pass"), [(408, True), (502, True), (403, False), (507, False)])
def test_status_decides_whether_an_unknown_error_is_repeated(server, status, may_pass):
    server.fail_next(error_reply(status, "Proxy", "HTTP error"))
    with nullcontext() if may_pass else pytest.raises(TargetError, match="Proxy"):
        Bucket(URL).put("a", b"1")
    assert bool(server.objects) == may_pass


def test_deletion_is_completed_if_the_store_stops_at_a_missing_object(server):
    def delete(names):
        for name in names:
            if server.objects.pop(name, None) is None:
                raise FileNotFoundError(name)

    bucket, server.objects = Bucket(URL), {"a": b"", "c": b""}
    bucket._store = SimpleNamespace(delete=delete)
    bucket.delete(["a", "b", "c"])
    assert not server.objects


def test_interrupted_listing_starts_over_if_the_store_lists_in_no_order(server):
    errors = [OSError("SlowDown")]

    def pages(offset, **_):
        for names in ("ca", "db"):
            yield [{"path": name, "size": 0} for name in names if name > (offset or "")]
            if errors:
                raise errors.pop()

    bucket = Bucket(URL)
    bucket._store = SimpleNamespace(list=pages)
    assert bucket.sizes() == dict.fromkeys("abcd", 0)


def test_uploads_have_a_checksum_once_the_bucket_requires_one(server):
    bucket = Bucket(URL)
    bucket.put("a", b"1")
    server.has_object_lock = True
    bucket.put("b", b"2")
    bucket.put("c", b"3")
    assert list(server.objects.values()) == [b"1", b"2", b"3"]
    assert server.injected[""] == 4


@pytest.mark.parametrize("has_object_lock", [False, True])
def test_uploads_work_again_after_one_was_rejected(server, has_object_lock):
    bucket, server.has_object_lock = Bucket(URL), has_object_lock
    bucket.put("a", b"1")
    rejection = error_reply(400, "BadDigest", "x-amz-checksum" if has_object_lock else "It failed.")
    server.fault = lambda *_: rejection
    with pytest.raises(TargetError, match="BadDigest"):
        bucket.put("b", b"2")
    server.fail_next()
    bucket.put("b", b"2")
    assert list(server.objects.values()) == [b"1", b"2"]


def test_client_options_of_the_environment_apply(server, monkeypatch):
    with faulty_bucket(monkeypatch) as endpoint:
        monkeypatch.setenv("AWS_PROXY_URL", f"http://127.0.0.1:{server.server_port}")
        Bucket(URL).put("a", b"1")
        assert (server.objects, endpoint.objects) == ({"prefix/a": b"1"}, {})


@pytest.mark.parametrize("value", ["5", "2.5", "0", "5s"])
def test_connect_timeout_of_another_program_does_not_stop_the_backup(server, monkeypatch, value):
    monkeypatch.setenv("AWS_CONNECT_TIMEOUT", value)
    Bucket(URL).put("a", b"1")
    assert server.objects == {"prefix/a": b"1"}


def test_host_without_ca_certificates_is_told_to_install_them(server, monkeypatch, tmp_path):
    monkeypatch.setenv("SSL_CERT_FILE", "/dev/null")
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    with pytest.raises(TargetError, match="install the package ca-certificates"):
        Bucket(URL).sizes()


def test_slow_transfers_are_not_cut_off(server, monkeypatch):
    monkeypatch.setattr(request_policy, "STALL_S", 0.2)
    monkeypatch.setattr(request_policy, "ASSUMED_RATE", 1 << 40)
    bucket, server.slow_s = Bucket(URL), 0.8
    server.objects["prefix/old"] = DATA
    faults = ["slow", *["stall"] * 100]  # Only the first attempt can succeed.
    server.fail_next(*faults, path="old")
    assert bucket.get("old") == DATA
    server.fail_next(*faults, path="new")
    bucket.put("new", DATA)
    assert server.objects["prefix/new"] == DATA


def test_interrupted_download_continues_unless_the_object_has_changed(server):
    bucket, server.objects["prefix/name"] = Bucket(URL), DATA
    server.fail_next("close in body", "SlowDown")
    assert bucket.get("name") == DATA
    assert server.sent_bytes < 1.4 * len(DATA)

    def change():
        server.objects["prefix/name"] = DATA[::-1]
        return ""

    faults = iter([lambda: "close in body"])
    server.fault = lambda *_: next(faults, change)()
    assert bucket.get("name") == DATA[::-1]


def test_long_listing_completes_although_every_second_request_fails(server):
    server.objects = {f"prefix/{number:04d}": b"" for number in range(2500)}
    server.fail_next(*["", "SlowDown"] * 3)
    assert Bucket(URL).sizes() == {f"{number:04d}": 0 for number in range(2500)}
    assert server.injected["SlowDown"] == 2


def test_only_a_bucket_that_has_replied_is_waited_for(server, monkeypatch, caplog):
    monkeypatch.setattr(request_policy, "BRIEF", Patience(0.0, 30.0))
    monkeypatch.setattr(request_policy, "FIRST_NOTICE_S", 0.0)
    bucket = Bucket(URL)
    server.fail_next("SlowDown", *["reset"] * 20)
    assert bucket.sizes() == {}
    (notice,) = caplog.messages
    assert notice.startswith(f"waiting for {URL}, for up to 15 min: SlowDown")

    bucket.fail_fast()
    server.fail_next("SlowDown")
    with pytest.raises(OutageError, match="SlowDown"):
        bucket.sizes()

    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{free_ports(1)[0]}")
    with pytest.raises(OutageError, match="cannot be used: Connection refused"):
        Bucket(URL).sizes()


@pytest.mark.parametrize("fault", ["SlowDown", "stall"])
def test_endless_outage_ends_with_an_error(server, monkeypatch, fault):
    bucket = Bucket(URL)
    bucket.sizes()
    monkeypatch.setattr(request_policy, "STALL_S", 0.05)
    monkeypatch.setattr(request_policy, "LONG", Patience(0.2, 0.2))
    server.fault = lambda *_: fault
    with pytest.raises(OutageError, match="tried for"):
        bucket.get("name")


def test_spool_reports_an_outage_while_it_waits(server, tmp_path):
    spool = Spool(Archive(Bucket(URL)), tmp_path, 1 << 20)
    server.fault = lambda *_: "SlowDown"
    spool.add(NAME, Pack(1, [], None))
    uploader = threading.Thread(target=spool.upload_queued, daemon=True)
    uploader.start()
    until("the spool reports the outage", lambda: f"{URL} cannot be used: SlowDown" in spool.last_error)
    assert not spool.newest_ms
    server.fail_next()
    uploader.join()
    spool.close()
    assert (spool.last_error, spool.newest_ms) == ("", NAME.at_ms)


@pytest.mark.processes
@pytest.mark.no_forks
def test_restore_says_that_it_waits_and_ends_at_ctrl_c(server, tmp_path):
    archive = Archive(Bucket(URL))
    archive.write_bundle(dict.fromkeys((NAME, NAME._replace(number=2)), b""))
    server.fault = lambda _, path: "SlowDown" if path.endswith(".bundle") else ""
    with subprocess.Popen(
        [sys.executable, "-m", "comity", "restore", URL, "--data", str(tmp_path / "new")],
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
    ) as restore:
        try:
            assert restore.stderr.readline().startswith(f"waiting for {URL}")
            restore.send_signal(signal.SIGINT)
            assert restore.wait(60) == 130
        finally:
            restore.kill()
