"""The backup's pipelined connections, against servers that answer late, with errors, or not at all."""

import select
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import redis

from comity.backup.node_client import NO_REPLY, RespNodes, same_request
from comity.formats import resp
from comity.node.runtime.messages.backup import Sample, encode

pytestmark = pytest.mark.no_processes

YES, NO = resp.bulk(encode(True)), resp.bulk(encode(False))
Servers = tuple[RespNodes, socket.socket, socket.socket]


@pytest.fixture
def servers() -> Iterator[Servers]:
    """Yield a client, and the far ends of its connections to "a" and "b"."""
    with ExitStack() as stack, socket.create_server(("127.0.0.1", 0)) as listener:
        connections, ends = {}, []
        for name in "ab":
            connections[name] = redis.Connection(*listener.getsockname(), protocol=2)
            ends.append(_connect(connections[name], listener, stack))
        nodes = RespNodes(connections.__getitem__)
        while len(nodes.connect_to("ab")) < 2:
            nodes.sleep(0.001)
        yield nodes, *ends
        nodes.connect_to(())


def _connect(connection: redis.Connection, listener: socket.socket, stack: ExitStack) -> socket.socket:
    """Connect, answering whatever handshake this version of redis-py sends."""
    with ThreadPoolExecutor(1) as pool:
        connecting = pool.submit(connection.connect)
        end = stack.enter_context(listener.accept()[0])
        while not connecting.done():
            if select.select([end], [], [], 0.01)[0]:
                end.sendall(b"+OK\r\n" * end.recv(4096).count(b"*"))
    return end


def test_late_reply_is_not_taken_for_the_next_one(servers: Servers) -> None:
    nodes, late, quick = servers
    quick.sendall(YES)
    assert nodes.request(same_request("ab", Sample(0)), bool, 0.05) == {"b": True}
    assert nodes.connect_to("ab") == ["b"]
    late.sendall(NO + YES)
    while "a" not in nodes.connect_to("ab"):
        nodes.sleep(0.001)
    assert nodes.request({"a": Sample(0)}, bool) == {"a": True}


def test_pipelined_requests_end_in_order_after_an_error_and_a_disconnect(servers: Servers) -> None:
    nodes, end, _ = servers
    replies: list[object] = []
    for _ in range(5):
        nodes.send("a", Sample(0), bool, replies.append)
    end.sendall(YES + b"-ERR no\r\n" + NO)
    nodes.sleep(20, lambda: len(replies) == 3)
    end.close()
    nodes.sleep(20, lambda: len(replies) == 5)
    assert replies == [True, NO_REPLY, False, NO_REPLY, NO_REPLY]


def test_silent_connection_is_closed_and_its_requests_fail(servers: Servers, monkeypatch) -> None:
    nodes = servers[0]
    replies: list[object] = []
    nodes.send("a", Sample(0), bool, replies.append)
    monkeypatch.setattr("comity.backup.node_client.DISCONNECT_AFTER_S", -1.0)
    monkeypatch.setattr(nodes, "_dial", lambda _: None)
    assert nodes.connect_to("ab") == ["b"]
    nodes.send("a", Sample(0), bool, replies.append)
    assert replies == [NO_REPLY, NO_REPLY]
