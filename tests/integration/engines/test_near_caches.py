"""With its defaults, the near cache of cashews sees every change that is made at another node or process.

It subscribes to its invalidations as in RESP2, although redis-py 8 connects with RESP3.
"""

import asyncio
from contextlib import ExitStack

import pytest
from tests.support.real_nodes import DisposableProcess
from tests.support.waiting import until

pytestmark = pytest.mark.soak

PATIENCE_S = 3
"""Less than any TTL of cashews's own, which would hide a missing invalidation."""


@pytest.fixture(params=["cluster", "postgresql", "etcd"])
def ports(request, urls, tmp_path):
    """The ports of two nodes of a cluster, or of two processes on a backend."""
    if request.param == "cluster":
        cluster = request.getfixturevalue("cluster")
        yield [cluster.network.endpoint(node).redis_port for node in (1, 2)]
        return
    with ExitStack() as stack:
        processes = [DisposableProcess(tmp_path, urls[request.param]) for _ in range(2)]
        for process in processes:
            process.start()
            stack.callback(process.kill)
            process.wait_for("ready node")
        yield [process.port for process in processes]


def test_cashews_sees_writes_deletions_expiries_and_flushes(ports):
    caches = [pytest.importorskip("cashews").Cache() for _ in ports]
    with asyncio.Runner() as runner:
        run = runner.run

        def expect(cache, value):
            until(f"the price is {value}", lambda: run(cache.get("price")) == value, PATIENCE_S)

        for cache, port in zip(caches, ports, strict=True):
            cache.setup(f"redis://127.0.0.1:{port}", client_side=True)
            run(cache.init())
            expect(cache, None)
        for writer, reader in (caches, caches[::-1]):
            for price in range(5):
                run(writer.set("price", price))
                expect(reader, price)
            run(writer.delete("price"))
            expect(reader, None)
            run(writer.set("price", "offer", expire=1))
            expect(reader, "offer")
            expect(reader, None)
            run(writer.set("price", "last"))
            expect(reader, "last")
            run(writer.clear())
            expect(reader, None)
        for cache in caches:
            run(cache.close())
