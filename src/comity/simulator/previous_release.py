"""The previous release, which this code simulates with a lower limit on the cluster format version.

State in a newer format must never reach the disk of a node that runs it.
"""

from __future__ import annotations

from comity.formats.versions import SUPPORTED, WITH_COLLECTIONS, WITH_SETTINGS_HISTORY, Formats
from comity.keyspaces.catalogue import CatalogueDecoder
from comity.simulator.errors import ViolationFound
from comity.store.engines import Engine, layout
from comity.store.persistence.meta import decode_meta
from comity.store.values.records import EXPIRES, STRING

PREVIOUS_FORMATS = Formats(SUPPORTED.oldest, SUPPORTED.newest - 1)
"""The cluster format versions that the simulated previous release supports."""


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
