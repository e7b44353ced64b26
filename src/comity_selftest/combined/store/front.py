"""Creates and opens the store with a front's own code."""

from collections.abc import Iterator
from itertools import cycle
from types import SimpleNamespace
from typing import Any

from comity.etcd import place
from comity.formats.keyspace_names import store_key
from comity.simulator.mutants.mutation import Replacement
from comity.simulator.runtime.cluster import Cluster
from comity_selftest.combined.history import STORE
from comity_selftest.harness.tools import Tools, addresses_of

KEY = store_key(STORE)


def replacements(tools: Tools) -> Iterator[Replacement]:
    """Yield the patch that lets a front wait in virtual time."""

    async def sleep(seconds: float) -> None:
        tools.threads.sleep(seconds)

    yield place, "asyncio", SimpleNamespace(sleep=sleep)


def open_store(tools: Tools, cluster: Cluster, seen_revision: int = 0) -> tuple[str, int]:
    """On a thread of `tools`, return the cluster's ID and the revision. Try each node until one serves."""
    nodes = cycle(addresses_of(cluster))
    return tools.insist(lambda: _open_at(tools, next(nodes), seen_revision))


def _open_at(tools: Tools, options: dict[str, Any], seen_revision: int) -> tuple[str, int]:
    link = tools.connect(options)

    async def ask(*words: str | bytes | int) -> Any:
        return link.call(*words)

    try:
        place.open_map(ask, STORE, seen_revision).send(None)
    except StopIteration as end:
        cluster_id, revision = end.value
        return cluster_id.decode(), revision
    finally:
        link.disconnect()
    raise AssertionError("a front has waited for something that is not simulated")
