"""Clients that write and read steadily, each in a process of its own."""

import multiprocessing
import time
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection
from typing import NamedTuple

import grpc
import redis
from aetcd.rpc import KVStub, WatchStub
from aetcd.rpc import rpc_pb2 as pb

PAUSE_S = 0.01
TIMEOUT_S = 30


class Waits(NamedTuple):
    """What a client has experienced."""

    longest_ms: float = 0.0
    errors: int = 0


Calls = list[Callable[[], object]]


def redis_calls(addresses: str) -> Calls:
    """Return a write and a read of the Redis protocol at each node, since any may come to lead the map."""
    urls = [f"redis://{address}" for address in addresses.split(",")]
    clients = [redis.Redis.from_url(url, socket_timeout=TIMEOUT_S, retry=None) for url in urls]
    commands = (("SET", "bystander", "x"), ("GET", "bystander"))
    return [partial(client.execute_command, *words) for client in clients for words in commands]


def etcd_calls(address: str) -> Calls:
    """Return a write and a read of etcd's API."""
    kv = KVStub(grpc.insecure_channel(address))
    put, get = pb.PutRequest(key=b"bystander", value=b"x"), pb.RangeRequest(key=b"bystander")
    return [lambda: kv.Put(put, TIMEOUT_S), lambda: kv.Range(get, TIMEOUT_S)]


def watch_calls(address: str) -> Calls:
    """Return a write, and the wait for its event."""
    channel = grpc.insecure_channel(address)
    responses = WatchStub(channel).Watch(iter([pb.WatchRequest(create_request={"key": b"watched"})]))
    next(responses)
    kv, put = KVStub(channel), pb.PutRequest(key=b"watched", value=b"x")
    return [lambda: kv.Put(put, TIMEOUT_S), lambda: next(responses)]


def _work(connect: Callable[[str], Calls], address: str, pipe: Connection) -> None:
    calls, longest_ms, errors = connect(address), 0.0, 0
    while True:
        for call in calls:
            began = time.monotonic()
            try:
                call()
            except redis.RedisError, grpc.RpcError:
                errors += 1
            longest_ms = max(longest_ms, 1000 * (time.monotonic() - began))
        if pipe.poll(PAUSE_S):
            pipe.recv()
            pipe.send((longest_ms, errors))
            longest_ms, errors = 0.0, 0


class Bystander:
    """Repeats the calls that `connect` returns."""

    def __init__(self, connect: Callable[[str], Calls], address: str) -> None:
        context = multiprocessing.get_context("spawn")  # gRPC does not survive a fork.
        self._pipe, other_end = context.Pipe()
        self._process = context.Process(target=_work, args=(connect, address, other_end), daemon=True)
        self._process.start()

    def take(self) -> Waits:
        """Return the client's experience since the last call."""
        self._pipe.send(None)
        return Waits(*self._pipe.recv())

    def close(self) -> None:
        """End the process."""
        self._process.kill()
        self._process.join()
