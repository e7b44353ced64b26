"""`comity etcd` refuses bad options before it binds or connects."""

import pytest
from tests.support.cli_output import run_cli

from comity.cli import etcd
from comity.etcd.options import FrontOptions


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("--listen 2379", "--listen"),
        ("--listen 192.0.2.1:2379", "has no TLS"),
        ("--listen 0.0.0.0:2379 --insecure", "--advertise http://HOST:PORT"),
        ("--advertise example:2379", "--advertise is invalid"),
        ("--advertise http://root:secret@example:2379", "--advertise is invalid"),
        ("--advertise http://example:port", "--advertise is invalid"),
        ("--keyspace default", "--keyspace"),
        ("", "comity[etcd]"),
    ],
)
def test_bad_options_and_a_missing_extra_are_usage_errors(capsys, monkeypatch, words, reason):
    monkeypatch.setattr(etcd, "find_spec", lambda _: None)
    code, _, errors = run_cli(capsys, "etcd", *words.split())
    assert code == 2
    assert reason in errors
    assert "secret@" not in errors


def test_advertised_url_follows_the_address_and_tls():
    assert FrontOptions(listen="[::1]:1", secrets="node-1").advertised_url(1) == "https://[::1]:1"
    assert FrontOptions(advertise="http://example:1/").advertised_url(2) == "http://example:1"
