"""The commands of the search modules of Redis and Valkey that comity lacks."""

from collections.abc import Mapping
from types import MappingProxyType

_NAMES_BY_ADVICE = {
    "use FT.AGGREGATE": "HYBRID TAGVALS",
    "FT.INFO lists the aliases": "ALIASLIST",
    "use FT.DROPINDEX": "DROP",
    "write and read documents with the hash and JSON commands": "ADD DEL GET MGET",
    "ACL CAT search lists the search commands": (
        "CONFIG DICTADD DICTDEL DICTDUMP EXPLAIN EXPLAINCLI PROFILE SPELLCHECK SUGADD SUGDEL SUGGET SUGLEN "
        "SYNADD SYNDUMP SYNUPDATE"
    ),
}

UNSUPPORTED_COMMANDS: Mapping[bytes, str] = MappingProxyType(
    {
        f"FT.{name}".encode(): f"ERR FT.{name} is not supported; {advice}"
        for advice, names in _NAMES_BY_ADVICE.items()
        for name in names.split()
    }
)
"""The error text for each upper-case name."""
