"""The Redis modules whose commands are built in. Libraries look for them before they use those commands."""

from comity.formats import resp

_MODULES = (("bf", 20800), ("ReJSON", 20800), ("search", 21000))
"""Each module's name, and the version whose syntax comity follows."""


def module_list(protocol: int) -> bytes:
    """Return the modules as MODULE LIST and HELLO show them."""
    rows = [
        [
            (resp.bulk(b"name"), resp.bulk(name.encode())),
            (resp.bulk(b"ver"), resp.integer(version)),
            (resp.bulk(b"path"), resp.bulk(b"")),
            (resp.bulk(b"args"), resp.array([])),
        ]
        for name, version in _MODULES
    ]
    return resp.array([resp.mapping(row, protocol) for row in rows])


def module_fields() -> dict[str, object]:
    """Return the section of INFO, which repeats its one field."""
    rest = "api=1,filters=0,usedby=[],using=[],options=[]"
    return {"module": [f"name={name},ver={version},{rest}" for name, version in _MODULES]}
