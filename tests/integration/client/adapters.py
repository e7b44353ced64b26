"""A fault-injecting TCP proxy, and a blocking wrapper that lets the same tests drive the asyncio client."""

import asyncio
import inspect
import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from redis.asyncio.client import Pipeline, PubSub

Connect = Callable[..., Any]
"""A factory that creates a client with the given options, connected through the proxy."""
CHUNK_BYTES = 1 << 18


class FaultyProxy:
    """A TCP proxy to a node that rewrites the node's advertised port to `advertised_port`."""

    def __init__(self, node_port: int) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        # A buffer that grows could take a whole pipeline at once, however slowly the proxy reads.
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CHUNK_BYTES)
        self.node_port, self.port = node_port, self._listener.getsockname()[1]
        self.advertised_port = self.port
        self.lose_reply = b""
        """The next request containing these bytes is executed, but its connection is closed without
        a reply.
        """
        self.reject: tuple[bytes, bytes] | None = None
        """A (pattern, reply) pair: the next matching request gets this reply and never reaches the node."""
        self.silent = False
        """Whether all traffic is dropped."""
        self.pause_s = 0.0
        """The delay before each chunk of requests is passed on."""
        self.connections = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self.connections += 1
                threading.Thread(target=self._relay, args=(client,), daemon=True).start()

    def _relay(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection(("127.0.0.1", self.node_port)) as node:
            for each in (client, node):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # Replies come first, so that a long pipeline does not hold them back.
            while data := (source := select.select([node, client], [], [])[0][0]).recv(CHUNK_BYTES):
                if self.silent:
                    continue
                if source is node:
                    client.sendall(data.replace(_bulk(self.node_port), _bulk(self.advertised_port)))
                elif self.lose_reply and self.lose_reply in data:
                    self.lose_reply = b""
                    node.sendall(data + b"QUIT\r\n")
                    while node.recv(1 << 20):
                        pass
                    return
                elif self.reject and self.reject[0] in data:
                    answer, self.reject = self.reject[1], None
                    client.sendall(answer)
                else:
                    time.sleep(self.pause_s)
                    node.sendall(data)


def _bulk(port: int) -> bytes:
    return b"$%d\r\n%d\r\n" % (len(str(port)), port)


class BlockingWrapper:
    """A blocking wrapper that runs the methods of an asyncio client, pipeline or subscription on another
    thread's loop.
    """

    def __init__(self, inner: Any, loop: asyncio.AbstractEventLoop) -> None:
        vars(self).update(inner=inner, loop=loop)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.inner, name, value)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.inner, name)
        if callable(found):
            return lambda *args, **options: self._done(found(*args, **options))
        return self._done(found)

    def _done(self, result: Any) -> Any:
        if inspect.iscoroutine(result):
            result = asyncio.run_coroutine_threadsafe(result, self.loop).result()
        return BlockingWrapper(result, self.loop) if isinstance(result, Pipeline | PubSub) else result
