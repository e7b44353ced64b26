"""A client without failover executes a write once although its reply is lost, and repeats only reads."""

import asyncio
import inspect
import socketserver
import threading
from collections import Counter

import pytest
import redis
import redis.asyncio
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.cache import CacheConfig
from redis.retry import Retry
from tests.support.replies import INCOMPLETE, ReplyParser

import comity

HELLO = b"%3\r\n+server\r\n+redis\r\n+version\r\n+7.4.0\r\n+proto\r\n:3\r\n"


REPLIES = {
    b"HELLO": HELLO,
    b"EXEC": b"*1\r\n:2\r\n",
    b"TTL": b":7\r\n",
    b"SUBSCRIBE": b">3\r\n+subscribe\r\n+news\r\n:1\r\n",
}


class LosesReplies(socketserver.BaseRequestHandler):
    """Counts the commands, and closes the connection in place of the first reply to one of the tests'."""

    def handle(self):
        reader, is_queuing, seen = ReplyParser(), False, self.server.seen
        while data := self.request.recv(4096):
            reader.feed(data)
            while (command := reader.take()) is not INCOMPLETE:
                name = command[0]
                is_queuing |= name == b"MULTI"
                seen[name] += 1
                if name in (b"EXEC" if is_queuing else b"INCRBY", b"TTL", b"SUBSCRIBE") and seen[name] == 1:
                    return
                self.request.sendall(REPLIES.get(name, b"+OK\r\n"))


def in_transaction(pipeline):
    pipeline.multi()
    pipeline.incr("count")


def retrying(at, retry_class):
    retry = retry_class(NoBackoff(), 3)
    return {"host": at[0], "port": at[1], "retry": retry, "retry_on_error": [redis.ConnectionError]}


CLIENTS = {
    "socket": lambda at: comity.Client(unix_socket_path=at),
    "async socket": lambda at: comity.AsyncClient(unix_socket_path=at),
    "cache": lambda at: comity.Client(*at, protocol=3, cache_config=CacheConfig()),
    "pool": lambda at: comity.Client(connection_pool=redis.ConnectionPool(**retrying(at, Retry))),
    "dedicated": lambda at: comity.Client(
        connection_pool=redis.ConnectionPool(**retrying(at, Retry)), single_connection_client=True
    ),
    "async pool": lambda at: comity.AsyncClient.from_pool(
        redis.asyncio.ConnectionPool(**retrying(at, AsyncRetry))
    ),
    "async dedicated": lambda at: comity.AsyncClient(
        connection_pool=redis.asyncio.ConnectionPool(**retrying(at, AsyncRetry)),
        single_connection_client=True,
    ),
}
WRITES = {
    "command": lambda client: client.incr("count"),
    "pipeline": lambda client: client.pipeline(transaction=False).incr("count").execute(),
    "transaction": lambda client: client.pipeline().incr("count").execute(),
    "watched": lambda client: client.transaction(in_transaction, "count"),
}


async def done(result):
    return await result if inspect.isawaitable(result) else result


@pytest.fixture(params=CLIENTS)
def run(request, tmp_path, monkeypatch):
    """Return a function that runs a program with a client, and returns the counts of its commands."""

    async def with_client(program):
        client = CLIENTS[request.param](server.server_address)
        try:
            await program(client)
        finally:
            await done(client.connection_pool.disconnect())
        return server.seen

    monkeypatch.chdir(tmp_path)
    if "socket" in request.param:
        server = socketserver.ThreadingUnixStreamServer("a.sock", LosesReplies)
    else:
        server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), LosesReplies)
    server.seen, server.daemon_threads = Counter(), True
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    with server:
        yield lambda program: asyncio.run(with_client(program))
        server.shutdown()


@pytest.mark.parametrize("write", WRITES)
def test_write_whose_reply_is_lost_is_not_repeated_but_a_read_is(run, write):
    async def program(client):
        with pytest.raises(redis.ConnectionError):
            await done(WRITES[write](client))
        assert await done(client.ttl("count")) == 7

    seen = run(program)
    assert (seen[b"INCRBY"], seen[b"TTL"]) == (1, 2)


# redis-py cannot subscribe with its cache.
@pytest.mark.parametrize("run", [kind for kind in CLIENTS if kind != "cache"], indirect=True)
def test_subscription_reconnects(run):
    async def program(client):
        subscription = client.pubsub()
        await done(subscription.subscribe("news"))
        while await done(subscription.get_message(timeout=1)) is None:
            pass

    assert run(program)[b"SUBSCRIBE"] == 2
