"""The previous release, which this code simulates with a lower limit on the cluster format version.

State in a newer format must never reach the disk of a node that runs it.
"""

from comity.formats.versions import SUPPORTED, Formats
from comity.simulator.errors import ViolationFound
from comity.store.engines import Engine, layout
from comity.store.persistence.meta import decode_meta

PREVIOUS_FORMATS = Formats(SUPPORTED.oldest, SUPPORTED.newest - 1)
"""The cluster format versions that the simulated previous release supports."""


def check_readable(engine: Engine, formats: Formats, node: int) -> None:
    """Raise `ViolationFound` if the storage engine holds state that a release limited to `formats` cannot
    read.
    """
    if formats == SUPPORTED:
        return
    for key, value in engine.scan(b"", b"\xff" * layout.PREFIX_BYTES):
        is_meta = key[layout.PREFIX_BYTES] == layout.FAMILY_META
        if is_meta and decode_meta(value, layout.group_of(key)).version > formats.newest:
            raise ViolationFound(
                "format",
                f"the disk holds state that cluster format versions {formats} cannot represent: {key!r}",
                node,
            )
