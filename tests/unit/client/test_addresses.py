"""Both clients take an address as their first argument. No test connects."""

import pytest

from comity import AsyncClient, Client

both_clients = pytest.mark.parametrize("kind", [Client, AsyncClient])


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
