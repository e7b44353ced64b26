"""Reads the store of a recovery point, and restores it into further clusters."""

import tempfile
from collections.abc import Iterator
from contextlib import nullcontext
from itertools import batched
from types import SimpleNamespace
from typing import Any, cast

import redis

from comity.backup import bootstrap
from comity.backup.image import Image
from comity.ops.errors import CommandError
from comity.ops.restore import live_target
from comity.ops.transfer.target import Target
from comity.security.chain import Line
from comity.server.config import ServerConfig
from comity.server.node import Node
from comity.simulator.mutants.mutation import Replacement, patched_attributes
from comity.simulator.runtime.cluster import Cluster
from comity.store.engines.layout import VALUE
from comity.store.engines.memory import MemoryEngine
from comity.store.types.revisioned import loading, transfer
from comity.units import MILLISECOND_NS
from comity_selftest.combined.history import STORE
from comity_selftest.combined.store.front import KEY
from comity_selftest.combined.store.successors import Successor
from comity_selftest.harness.tools import Tools, addresses_of
from comity_selftest.revisions.model import Contents, Pair


def store_in(image: Image) -> Contents | None:
    """Return the store of a recovery point, or None if it has none."""
    cells = image.cells(STORE) if STORE in image.shard_maps else ()
    value = next((cell[VALUE] for _, key, cell in cells if key == KEY), None)
    if value is None:
        return None
    found = Contents({}, {})
    for _, _, step, *words in transfer.rebuild(KEY, value):
        if step == loading.NAMES:
            for name, data, *numbers in batched(words, 6, strict=True):
                found.state[name.decode()] = Pair(name.decode(), data.decode(), *map(int, numbers))
        elif step == loading.LEASES:
            found.leases.update(loading.parse_leases(words))
        elif step == loading.END:
            found = found._replace(revision=int(words[0]))
    return found


def restore_keyspace(tools: Tools, primary: Cluster, image: Image) -> Successor:
    """On a thread of `tools`, run `comity restore --as` into a new cluster."""
    successor = Successor.boot("a restored keyspace", tools, primary)
    with patched_attributes(tuple(_reaching(tools, successor.cluster))):
        live_target.LiveTarget("", STORE, 0).restore(image, STORE, lambda _: nullcontext(lambda *_: None))
    return successor


def _reaching(tools: Tools, cluster: Cluster) -> Iterator[Replacement]:
    """Yield the patches with which every URL of a restore means one cluster."""

    def execute(_: str, *words: str) -> Any:
        link = tools.connect(addresses_of(cluster)[0])
        try:
            return _as_text(link.call(*words))
        except redis.ResponseError as error:
            raise CommandError(str(error), 2) from None
        finally:
            link.disconnect()

    def open_cluster(_: str, database: int, keyspace: str = "") -> Target:
        return Target(
            addresses_of(cluster), databases={database: database}, restoring=True, keyspace=keyspace
        )

    yield live_target, "execute", execute
    yield live_target, "open_cluster", open_cluster
    yield live_target, "members_url", str


def _as_text(reply: Any) -> Any:
    if isinstance(reply, list):
        return list(map(_as_text, reply))
    return reply.decode() if isinstance(reply, bytes) else reply


def restore_cluster(tools: Tools, primary: Cluster, image: Image) -> Successor:
    """On a thread of `tools`, start a node from the disk that `comity restore` writes.

    The keyspaces without Raft stay empty, because a restore loads them through a real node.
    """
    engine, record = MemoryEngine(), [Line(tools.time_ns() // MILLISECOND_NS, "", "", "", "restore")]
    image.release_memory()
    with (
        tempfile.TemporaryDirectory() as path,
        patched_attributes(tuple(tools.replacements(bootstrap.__name__))),
    ):
        node = SimpleNamespace(
            settings=ServerConfig(data=path), open_engine=lambda: engine, cipher=lambda: None
        )
        bootstrap._write_initial_state(cast("Node", node), image, record, lambda _: None, None)  # noqa: SLF001
    return Successor.boot("a restored cluster", tools, primary, engine)
