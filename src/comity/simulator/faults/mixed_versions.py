"""Rolling upgrades: clusters that mix this release with one that lacks the newest cluster format version.

The previous release is simulated by this code with a lower format limit. State in a newer format must never
reach such a node's disk.
"""

from __future__ import annotations

import msgspec

from comity.formats.versions import SUPPORTED, WITH_COLLECTIONS, WITH_SETTINGS_HISTORY, Formats
from comity.keyspaces.catalogue import CatalogueDecoder
from comity.replica import SeededRng
from comity.simulator.errors import ViolationFound
from comity.simulator.settings import Fault, Settings
from comity.store.engines import Engine, layout
from comity.store.persistence.meta import decode_meta
from comity.store.values.records import EXPIRES, STRING

PREVIOUS_FORMATS = Formats(SUPPORTED.oldest, SUPPORTED.newest - 1)
"""The cluster format versions that the simulated previous release supports."""
UPGRADE_FAULTS = ("upgrade", "downgrade", "finalize", "configure")
"""The kinds of fault that an upgrade consists of."""


def check_readable(engine: Engine, formats: Formats, node: int) -> None:
    """Raise `ViolationFound` if the storage engine holds state that a release limited to `formats` cannot
    read.
    """
    if formats == SUPPORTED:
        return
    for key, value in engine.scan(b"", b"\xff" * layout.PREFIX_BYTES):
        family = key[layout.PREFIX_BYTES]
        if family == layout.FAMILY_META:
            meta = decode_meta(value, layout.group_of(key))
            catalogue, _ = CatalogueDecoder().read(meta.catalogue)
            revised = catalogue.revisions or catalogue.node_overrides
            readable = formats.include(max(meta.version, WITH_SETTINGS_HISTORY if revised else 0))
        else:
            # Values with elements came with format 3.
            only_string = family != layout.FAMILY_CELLS or value[0] % EXPIRES <= STRING
            readable = formats.include(WITH_COLLECTIONS) or (only_string and family != layout.FAMILY_ROWS)
        if not readable:
            raise ViolationFound(
                "format",
                f"the disk holds state that cluster format versions {formats} cannot represent: {key!r}",
                node,
            )


def with_rolling_upgrade(
    stream: SeededRng, settings: Settings, faults: tuple[Fault, ...], nodes: int, duration_ms: int
) -> tuple[Settings, tuple[Fault, ...]]:
    """Return the settings and faults with a rolling upgrade from the previous release added.

    All nodes are upgraded in turn, some are rolled back and upgraded again, and the upgrade is finalized.
    Finalizing is also attempted too early, and configuration changes run throughout. Member removals are
    dropped, because finalizing would not wait for a removed node.
    """
    order = stream.shuffled(list(range(1, nodes + 1)))
    back = stream.shuffled(order)[: 1 + stream.below(nodes)]
    steps = [
        *(("upgrade", node) for node in order[:-1]),
        ("finalize", order[0]),
        ("upgrade", order[-1]),
        *(("downgrade", node) for node in back),
        *(("upgrade", node) for node in stream.shuffled(back)),
        ("finalize", order[0]),
        ("finalize", order[-1]),
    ]
    step_ms = duration_ms // (len(steps) + 2)
    changes = [
        Fault(at_ms=at * step_ms + stream.below(step_ms // 4 + 1), kind=kind, nodes=(node,))
        for at, (kind, node) in enumerate(steps, start=1)
    ]
    changes += [
        Fault(at_ms=at_ms, kind="configure", nodes=(stream.pick(order),), amount=stream.pick((0, order[0])))
        for at_ms in range(duration_ms - step_ms // 2, 0, -2 * step_ms)
    ]
    kept = (fault for fault in faults if fault.kind not in ("remove", "replace"))
    ordered = sorted((*kept, *changes), key=lambda fault: fault.at_ms)
    return msgspec.structs.replace(settings, earlier=tuple(sorted(order))), tuple(ordered)
