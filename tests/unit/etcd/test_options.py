"""`comity etcd` refuses bad options before it binds or connects."""

import pytest
from tests.support.cli_output import run_cli

from comity.cli import etcd
from comity.etcd.options import FrontOptions
from comity.etcd.space_options import parse_space_options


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
        ("--quota-backend-bytes much", "--quota-backend-bytes"),
        ("--auto-compaction-mode hourly", "periodic or revision"),
        ("--auto-compaction-retention=-1", "--auto-compaction-retention"),
        ("--auto-compaction-mode revision --auto-compaction-retention 5m", "a number of revisions"),
        ("", "comity[etcd]"),
    ],
)
def test_bad_options_and_a_missing_extra_are_usage_errors(capsys, monkeypatch, words, reason):
    monkeypatch.setattr(etcd, "find_spec", lambda _: None)
    code, _, errors = run_cli(capsys, "etcd", *words.split())
    assert code == 2
    assert reason in errors
    assert "secret@" not in errors


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (("", "revision", ""), (None, None)),
        (("8589934592", "", "1"), (8 << 30, (3_600_000, 0))),
        (("-1", "periodic", "1h30m0s"), (-1, (5_400_000, 0))),
        (("0", "revision", "1000"), (0, (0, 1000))),
        (("4GiB", "", "0"), (4 << 30, (0, 0))),
    ],
)
def test_flags_for_space_mean_what_they_mean_to_etcd(flags, expected):
    assert parse_space_options(*flags) == expected


def test_advertised_url_follows_the_address_and_tls():
    assert FrontOptions(listen="[::1]:1", secrets="node-1").advertised_url(1) == "https://[::1]:1"
    assert FrontOptions(advertise="http://example:1/").advertised_url(2) == "http://example:1"
