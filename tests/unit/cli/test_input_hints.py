"""Common mistakes in addresses, arguments and settings get advice. No test here opens a connection."""

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.cli.import_data import _require_file
from comity.cli.main import main
from comity.client.topology import parse_address
from comity.client.urls import keywords_from_url
from comity.ops import admin_http
from comity.ops.login import parse_url_option
from comity.ops.redis_connection import resolve_url
from comity.ops.transfer.servers import source_options
from comity.server.config import load
from comity.server.errors import SettingsError
from comity.server.listener import split_address


@pytest.mark.parametrize(
    ("parse", "text"),
    [
        (parse_url_option, "25001"),
        (parse_url_option, "redis://127.0.0.1:25000,25001/2"),
        (source_options, "redis://user:secret@25001/2"),
        (parse_address, "25001"),
        (split_address, "25001"),
        (lambda url: keywords_from_url(url, {}, object, None), "redis://25001"),
        (resolve_url, admin_http.ADMIN_SCHEME + "25001"),
    ],
)
def test_address_that_is_a_bare_number_is_rejected_with_a_suggestion(parse, text, monkeypatch):
    monkeypatch.setattr(admin_http, "ask", lambda *_: pytest.fail("the address was accepted"))
    with pytest.raises(ValueError, match=r"such as 127\.0\.0\.1:25001"):
        parse(text)


def test_host_name_that_starts_with_a_digit_is_accepted():
    assert parse_url_option("1node,127.0.0.1").addresses == ("1node:6379", "127.0.0.1:6379")


@pytest.mark.parametrize("source", ["127.0.0.1:25050", "25050"])
def test_import_source_without_a_scheme_gets_a_suggested_url(source):
    with pytest.raises(ValueError, match=r"use redis://127\.0\.0\.1:25050$"):
        _require_file(source)


def test_missing_import_source_is_named_without_its_password():
    with pytest.raises(ValueError, match=r"^there is no file 'missing\.rdb'$"):
        _require_file("missing.rdb")
    with pytest.raises(ValueError, match="use redis://") as caught:
        _require_file("user:hunter2@127.0.0.1:25050")
    assert "hunter2" not in str(caught.value)


def test_source_url_options_use_the_shared_value_syntax():
    options = source_options(
        "valkey://127.0.0.1:1/2?socket_timeout=5s&socket_keepalive=off&client_name=a%26b"
    )
    assert (options["socket_timeout"], options["socket_keepalive"]) == (5.0, False)
    assert (options["db"], options["client_name"]) == (2, "a&b")
    assert source_options("unix:///run/redis.sock?db=3")["db"] == 3


def test_source_url_may_be_what_url_accepts(monkeypatch):
    monkeypatch.setenv("COMITY_CA", "/etc/comity ca.crt")
    options = source_options("rediss://me:a,b@one:1,two:2/3")
    assert [options[name] for name in ("password", "host", "port", "db")] == ["a,b", "one", 1, 3]
    assert options["ssl_ca_certs"] == "/etc/comity ca.crt"
    assert source_options("rediss://one:1?ssl_ca_certs=own.crt")["ssl_ca_certs"] == "own.crt"
    assert "ssl_ca_certs" not in source_options("redis://one:1")
    assert source_options("unix:///run/a,b.sock")["path"] == "/run/a,b.sock"


def test_file_as_an_argument_of_serve_gets_a_suggested_option(capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["serve", "redis.conf"])
    assert "--config redis.conf" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ('maxmemory = "1gb"', "CONFIG SET maxmemory VALUE"),
        ('maxmemory_policy = "allkeys-lru"', "CONFIG SET maxmemory-policy VALUE"),
        ("[raft]\nelection_ns = 700ms # slow\n", 'needs quotes: "700ms"'),
        ("[raft]\nelection_ns = 700ms", 'needs quotes: "700ms"'),
        ("save 900 1\n", "set export_dir"),
    ],
)
def test_mistake_in_a_configuration_file_gets_a_hint(tmp_path, text, hint):
    (tmp_path / "node.toml").write_text(text)
    with pytest.raises(SettingsError, match=hint):
        load(str(tmp_path / "node.toml"), {}, {})


def test_database_setting_without_its_leading_colon_gets_a_suggestion():
    reply = settled_cluster(Cluster(1)).call(1, ("CONFIG", "SET", "db1:maxmemory", "1mb"))
    assert b"did you mean ':db1:maxmemory'?" in reply
