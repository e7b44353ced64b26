"""The CPU time of a call in all server processes, for comity and for etcd in turns."""

import asyncio
import base64
import json
import random
import re
from statistics import median
from typing import NamedTuple

from benchmarks.etcd_api.servers import Fronts
from benchmarks.load import KEYS, VALUE_BYTES, LoadFailed, etcdload
from benchmarks.machine import cpu_seconds
from benchmarks.systems import Etcd


class Cost(NamedTuple):
    """A row. `limit` and `aim` are ratios of comity's CPU time to etcd's, or 0 if the row has none."""

    call: str
    clients: int
    calls: int
    is_json: bool = False
    limit: float = 0.0
    aim: float = 0.0


COSTS = {
    "put64": Cost("put", 64, 10_000, limit=1.0, aim=0.75),
    "range64": Cost("range", 64, 15_000, limit=0.8, aim=0.6),
    "put64-json": Cost("put", 64, 2_500, is_json=True),
    "range64-json": Cost("range", 64, 2_500, is_json=True),
    "put1": Cost("put", 1, 400),
    "range1": Cost("range", 1, 800),
}


async def _json_client(endpoint: str, call: str, keys: list[int]) -> None:
    host, port = endpoint.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    value = {"value": base64.b64encode(b"x" * VALUE_BYTES).decode()} if call == "put" else {}
    for key in keys:
        body = json.dumps({"key": base64.b64encode(b"key%08d" % key).decode(), **value})
        head = f"POST /v3/kv/{call} HTTP/1.1\r\nHost: {endpoint}\r\nContent-Type: application/json\r\n"
        writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        reply = await reader.readuntil(b"\r\n\r\n")
        if not reply.startswith(b"HTTP/1.1 200") or not (size := re.search(rb"(?i)length: (\d+)", reply)):
            raise LoadFailed(f"{call} through JSON: {reply!r}")
        await reader.readexactly(int(size[1]))
    writer.close()


async def _json_load(endpoint: str, row: Cost) -> None:
    keys = random.Random(1).choices(range(KEYS), k=row.calls)
    await asyncio.gather(
        *(_json_client(endpoint, row.call, keys[first :: row.clients]) for first in range(row.clients))
    )


def _load(endpoint: str, row: Cost) -> None:
    if row.is_json:
        asyncio.run(_json_load(endpoint, row))
    else:
        etcdload([f"http://{endpoint}"], "put" if row.call == "put" else "get", row.calls, row.clients)


def _measure(endpoint: str, row: Cost, *groups: list[int]) -> list[float]:
    """Return the CPU microseconds per call of each group of processes."""
    before = [cpu_seconds(pids) for pids in groups]
    _load(endpoint, row)
    return [(cpu_seconds(pids) - start) * 1e6 / row.calls for pids, start in zip(groups, before, strict=True)]


def compare(names: list[str], rounds: int) -> list[str]:
    """Print the rows, and return the limits that they miss."""
    missed = []
    with Fronts() as comity, Etcd() as etcd:
        comity.start()
        etcd.start()
        leader = etcd.cluster.leader() or etcd.cluster.nodes[0]
        theirs, fronts = f"{leader.host}:{leader.port}", [front.pid or 0 for front in comity.fronts]
        for endpoint in (comity.endpoint, theirs):
            etcdload([f"http://{endpoint}"], "fill", 0, 4)
            _load(endpoint, Cost("put", 64, 2_000))
        print(f"CPU µs per call, as medians of {rounds} rounds, beside {etcd.version()}\n")
        print(
            "| Row | comity | of which fronts | etcd | Ratio | Limit | Aim |\n|---|--:|--:|--:|---|--:|--:|"
        )
        for name in names:
            row = COSTS[name]
            samples = [
                (*_measure(comity.endpoint, row, comity.pids(), fronts), *_measure(theirs, row, etcd.pids()))
                for _ in range(rounds)
            ]
            ratios = [ours / other for ours, _, other in samples]
            times = " | ".join(f"{median(column):.0f}" for column in zip(*samples, strict=True))
            ratio = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            print(f"| {name} | {times} | {ratio} | {row.limit or ''} | {row.aim or ''} |", flush=True)
            if row.limit and median(ratios) > row.limit:
                missed.append(f"{name}: {median(ratios):.2f} of etcd's CPU time, above {row.limit}")
    print()
    return missed
