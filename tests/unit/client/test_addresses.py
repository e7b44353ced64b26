"""Both clients honor their arguments, or say at once what is wrong. No test connects."""

from datetime import timedelta
from decimal import Decimal

import pytest
import redis
import redis.asyncio

from comity import AsyncClient, Client

pytestmark = pytest.mark.filterwarnings("error::UserWarning")
both_clients = pytest.mark.parametrize("kind", [Client, AsyncClient])
POOLS = [(Client, redis.ConnectionPool), (AsyncClient, redis.asyncio.ConnectionPool)]


def target(client):
    return tuple(client.connection_pool.connection_kwargs[name] for name in ("host", "port", "db"))


@both_clients
@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("localhost:7001", "localhost", 7001),
        ("localhost", "localhost", 6379),
        ("[::1]:7001", "::1", 7001),
        ("[::1%lo]:7001", "::1%lo", 7001),
        ("[::1]", "::1", 6379),
        ("::1", "::1", 6379),
        ("::1:7001", "::1:7001", 6379),
    ],
)
def test_address_is_split_into_host_and_port(kind, text, host, port):
    assert target(kind(text)) == target(kind(host=text, port=port)) == (host, port, 0)


@both_clients
@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("localhost:", "host:port"),
        (":7001", "host:port"),
        ("localhost:70000", "65535"),
        ("[::1:7001", "brackets"),
        ("localhost:7002", "contradicts"),
        ("localhost:1,localhost:2", "nodes="),
        ("redis://ada:secret@localhost:7001", "from_url"),
    ],
)
def test_invalid_address_is_rejected_with_advice(kind, text, advice):
    with pytest.raises(ValueError, match=advice) as raised:
        kind(text, port=7001)
    assert "secret" not in str(raised.value)


def test_positional_arguments_of_redis_py_still_work():
    assert target(Client("::1", 7001, 2)) == ("::1", 7001, 2)
    with pytest.raises(TypeError, match="host"):
        Client("localhost", host="localhost")


def seeds(client):
    return [member.name for member in client.caller.members.seeds]


@both_clients
@pytest.mark.parametrize(
    ("args", "given", "expected"),
    [
        ((), {}, ["localhost:6379"]),
        (("one", 7001), {}, ["one:7001"]),
        (("one", "7001"), {}, ["one:7001"]),
        (("one:7001",), {"port": None}, ["one:7001"]),
        ((), {"nodes": "one:1", "wait_s": Decimal("2.5")}, ["one:1"]),
        ((), {"nodes": "one:1, two:2, ", "wait_s": 0, "call_s": "2s"}, ["one:1", "two:2"]),
        (("0",), {}, ["0:6379"]),
        ((), {"port": 7001, "db": "2", "socket_timeout": None}, ["localhost:7001"]),
        ((), {"nodes": "one:1, two:2", "level": "SESSION"}, ["one:1", "two:2"]),
        ((), {"nodes": None, "db": None, "level": "default", "ssl_ca_certs": None}, ["localhost:6379"]),
        (("one", 1), {"nodes": ["one:1", "two:70000"]}, ["one:1", "two:70000"]),
    ],
)
def test_usual_arguments_work_without_a_warning(kind, args, given, expected):
    assert seeds(kind(*args, **given)) == expected


@both_clients
def test_keywords_of_redis_py_reach_the_connections(kind):
    given = {"db": 2, "username": "ada", "password": "secret", "decode_responses": True, "socket_timeout": 2}
    for client in (kind("one", ssl=True, **given), kind.from_url("rediss://one:1,two:2", **given)):
        assert given.items() <= client.connection_pool.connection_kwargs.items()
        assert "SSL" in client.connection_pool.connection_class.__name__


@both_clients
@pytest.mark.parametrize(
    ("given", "advice"),
    [
        ({"host": 7001}, "'localhost:7001'"),
        ({"host": "7001"}, "'localhost:7001'"),
        ({"host": ["one:7001", "redis://:secret@two"]}, "nodes="),
        ({"host": ("localhost", 7001)}, "'localhost:7001'"),
        ({"host": "one,two"}, "nodes="),
        ({"host": ""}, "'localhost:7001'"),
        ({"host": "/run/comity.sock"}, "unix_socket_path="),
        ({"port": 70001}, "port=7001"),
        ({"port": "http"}, "port=7001"),
        ({"nodes": 7001}, "'host:port'"),
        ({"nodes": [("one", 7001)]}, "'host:port'"),
        ({"nodes": ["one:70001"]}, "65535"),
        ({"nodes": "redis://:secret@one:7001"}, "from_url"),
        ({"db": "carts"}, "db=1"),
        ({"db": -1}, "db=1"),
        ({"socket_timeout": "5"}, "socket_timeout=2.5"),
        ({"socket_connect_timeout": timedelta(seconds=5)}, "number of seconds"),
        ({"health_check_interval": "5"}, "number of seconds"),
        ({"call_s": None}, "call_s=2.5"),
        ({"call_s": 0}, "above 0"),
        ({"call_s": timedelta(seconds=5)}, "call_s=2.5"),
        ({"wait_s": None}, "wait_s=2.5"),
        ({"retry": 3}, "Retry"),
        ({"level": "strong"}, "linearizable"),
        ({"url": "redis://:secret@one"}, "from_url"),
        ({"startup_nodes": []}, "nodes="),
        ({"timeout": 5}, "call_s="),
        ({"decode_response": True}, "did you mean 'decode_responses'"),
        ({"colour": "red"}, "python-api"),
    ],
)
def test_argument_that_cannot_work_is_rejected_with_the_right_form(kind, given, advice):
    with pytest.raises((ValueError, TypeError), match=advice) as raised:
        kind(**given)
    assert "secret" not in str(raised.value)


@both_clients
@pytest.mark.parametrize(
    ("given", "ignored"),
    [
        ({"nodes": ["one", "two"], "port": 7001}, "port"),
        ({"nodes": ["one:1"], "host": "two"}, "host"),
        ({"ssl_ca_certs": "ca.crt", "ssl": False}, "ssl_ca_certs"),
        ({"ssl_cert_reqs": "none"}, "ssl_cert_reqs"),
        ({"unix_socket_path": "comity.sock", "ssl_ca_certs": "ca.crt"}, "ssl_ca_certs"),
        ({"unix_socket_path": "comity.sock", "port": 7001, "ssl": True}, "port, ssl"),
    ],
)
def test_argument_without_effect_is_rejected(kind, given, ignored):
    with pytest.raises(ValueError, match=f"{ignored} would have no effect"):
        kind(**given)


def uses_tls(client):
    return "SSL" in client.connection_pool.connection_class.__name__


@both_clients
@pytest.mark.parametrize("name", ["ssl_ca_certs", "ssl_ca_data", "ssl_certfile"])
def test_certificate_selects_tls(kind, name):
    assert uses_tls(kind(**{name: "a.crt"}))
    assert uses_tls(kind.from_url("redis://one:1", **{name: "a.crt"}))
    assert not uses_tls(kind(**{name: None}, ssl_cert_reqs="required"))


@both_clients
@pytest.mark.parametrize(("text", "meaning"), [("true", True), ("False", False), ("0", False)])
def test_switch_may_be_text(kind, text, meaning):
    client = kind(ssl=text, decode_responses=text)
    assert (uses_tls(client), client.get_encoder().decode_responses) == (meaning, meaning)
    with pytest.raises(ValueError, match="ssl"):
        kind(ssl="maybe")


@both_clients
@pytest.mark.parametrize("given", [{"db": 0}, {"port": 2}, {"password": "other"}, {"ssl": False}], ids=str)
def test_keyword_that_contradicts_the_url_is_rejected(kind, given):
    assert target(kind.from_url("rediss://:secret@one:1/2", db=2, port="1", password=None)) == ("one", 1, 2)
    with pytest.raises(ValueError, match="two values"):
        kind.from_url("rediss://:secret@one:1/2", **given)


@pytest.mark.parametrize(("kind", "pool_class"), POOLS)
@pytest.mark.parametrize(
    "given",
    [{"db": 0}, {"decode_responses": True}, {"ssl": True}, {"ssl_ca_certs": "ca.crt"}, {"client_name": "a"}],
    ids=str,
)
def test_keyword_that_contradicts_the_pool_is_rejected(kind, pool_class, given):
    pool = pool_class(db=2)
    kind(connection_pool=pool, db=2, ssl=False, password=None)
    with pytest.raises(ValueError, match=f"{min(given)} would have no effect"):
        kind(connection_pool=pool, **given)
