"""The Redis modules whose commands are built in. Libraries look for them before they use those commands."""

from __future__ import annotations

from comity.formats import resp
from comity.formats.versions import WITH_BLOOM_FILTERS, WITH_JSON, WITH_SEARCH

_MODULES = (("bf", 20800, WITH_BLOOM_FILTERS), ("ReJSON", 20800, WITH_JSON), ("search", 21000, WITH_SEARCH))
"""Each module's name, the version whose syntax comity follows, and its first cluster format."""


def _active(cluster_format: int) -> list[tuple[str, int]]:
    return [(name, version) for name, version, first in _MODULES if cluster_format >= first]


def module_list(cluster_format: int, protocol: int) -> bytes:
    """Return the modules as MODULE LIST and HELLO show them."""
    rows = [
        [
            (resp.bulk(b"name"), resp.bulk(name.encode())),
            (resp.bulk(b"ver"), resp.integer(version)),
            (resp.bulk(b"path"), resp.bulk(b"")),
            (resp.bulk(b"args"), resp.array([])),
        ]
        for name, version in _active(cluster_format)
    ]
    return resp.array([resp.mapping(row, protocol) for row in rows])


def module_fields(cluster_format: int) -> dict[str, object]:
    """Return the section of INFO, which repeats its one field."""
    rest = "api=1,filters=0,usedby=[],using=[],options=[]"
    return {"module": [f"name={name},ver={version},{rest}" for name, version in _active(cluster_format)]}
