"""--url and the clients read the same URLs, and honor or reject every option."""

import ssl

import pytest

import comity
from comity.ops import login
from comity.ops.redis_connection import connect, database_in, reject_connection_options, resolve_url

CLIENTS = pytest.mark.parametrize("client", [comity.Client, comity.AsyncClient])


@pytest.fixture(autouse=True)
def restored_login(monkeypatch):
    monkeypatch.delenv("COMITY_CA", raising=False)
    before = login.current()
    yield
    login.use(before)


@pytest.mark.parametrize(
    ("url", "secure", "user", "password", "database"),
    [
        ("valkey://a:1", False, "", "", 0),
        ("VALKEYS://me:p%40ss@a:1/3", True, "me", "p@ss", 3),
        ("redis://a:1?db=4", False, "", "", 4),
        ("redis://a:1?username=me@example.org&password=a@b&ssl=yes", True, "me@example.org", "a@b", 0),
        ("redis://me:a?b=c/d@e@a:1/5?socket_timeout=1", False, "me", "a?b=c/d@e", 5),
    ],
)
def test_url_option_gives_address_login_and_database(url, secure, user, password, database):
    assert resolve_url(url) == ["a:1"]
    assert login.current()[:3] == (secure, user, password)
    assert database_in(url) == database


def test_query_options_reach_the_connections_of_commands():
    resolve_url("valkeys://a:1?socket_timeout=500ms&client_name=cron&ssl_cert_reqs=none")
    resolve_url(login.current().url("b:2"))  # Commands derive URLs for other nodes.
    options = connect("b:2").connection_pool.connection_kwargs
    assert (options["socket_timeout"], options["client_name"]) == (0.5, "cron")
    assert options["ssl_cert_reqs"] == "none"
    assert login.current().context.verify_mode == ssl.CERT_NONE


def test_measuring_commands_reject_connection_options():
    with pytest.raises(ValueError, match="socket_timeout"):
        reject_connection_options("redis://a:1?socket_timeout=1")


@pytest.mark.parametrize("read", [resolve_url, comity.Client.from_url, comity.AsyncClient.from_url])
@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("http://a:1", "valkey://"),
        ("redis://a:1?db=-1", "whole number"),
        ("redis://a:1?socket_timout=1", "did you mean 'socket_timeout'"),
        ("redis://a:1?socket_timeout=soon", "such as 250ms"),
        ("redis://a:1?retry=3", "not supported"),
        ("rediss://a:1?ssl=no", "contradicts"),
    ],
)
def test_url_that_cannot_be_honored_is_rejected(read, url, reason):
    with pytest.raises(ValueError, match=reason):
        read(url)


@CLIENTS
@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("redis://a:1/x", "not a database number"),
        ("redis://a:1?socket_keepalive", "NAME=VALUE"),
        ("redis://a:1?db=1&db=2", "two values"),
        ("redis://a:1/1?db=2", "two values"),
        ("redis://:one@a:1?password=two", "two values"),
        ("redis://a:1?ssl_cert_reqs=none", "needs TLS"),
    ],
)
def test_part_that_redis_py_ignores_is_rejected_by_commands_and_clients(client, url, reason):
    with pytest.raises(ValueError, match=reason):
        resolve_url(url)
    with pytest.raises(ValueError, match=reason):
        client.from_url(url)


@CLIENTS
def test_client_reads_typed_options_from_a_valkey_url(client):
    made = client.from_url("valkeys://me:pw@a:1,b:2/3?decode_responses=False&socket_timeout=250ms")
    options = made.connection_pool.connection_kwargs
    assert "SSL" in made.connection_pool.connection_class.__name__
    assert (options["db"], options["username"], options["password"]) == (3, "me", "pw")
    assert (options["decode_responses"], options["socket_timeout"]) == (False, 0.25)


def test_client_reads_cluster_options_from_a_url():
    made = comity.Client.from_url("valkey://a:1?call_s=1m&timeout=2&near_cache=5&near_cache_bytes=1Mi")
    options = made.connection_pool._cluster_options
    assert (options.call_s, options.wait_s) == (60, 2)
    assert (options.near_cache, options.near_cache_bytes) == (5, 1 << 20)


@CLIENTS
def test_client_keeps_the_database_keyword_if_the_url_has_none(client):
    assert client.from_url("redis://a:1/", db=2).connection_pool.connection_kwargs["db"] == 2
