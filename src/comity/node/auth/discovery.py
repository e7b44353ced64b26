"""What `sentinel_without_password` allows a client of the sentinel port before it logs in."""

SWITCH_MASTER_CHANNEL = b"+switch-master"
_CHANNELS = frozenset({SWITCH_MASTER_CHANNEL, b"+replica-reconf-done", b"+slave-reconf-done"})
"""go-redis names one of the last two in the same SUBSCRIBE as the first. It receives nothing on them."""
_SUBCOMMANDS = {
    "client": {b"SETNAME", b"SETINFO"},
    "sentinel": {
        *(b"GET-MASTER-ADDR-BY-NAME", b"MASTER", b"MASTERS", b"SLAVES"),
        *(b"GET-PRIMARY-ADDR-BY-NAME", b"PRIMARY", b"PRIMARIES", b"REPLICAS"),
        *(b"SENTINELS", b"CKQUORUM", b"MYID"),
    },
}


def is_discovery(name: str, args: list[bytes]) -> bool:
    """Return whether Sentinel clients need a command, given its lowercase name, to find their master."""
    if name in ("subscribe", "unsubscribe"):
        return _CHANNELS.issuperset(args[1:])
    return name in ("ping", "role") or (len(args) > 1 and args[1].upper() in _SUBCOMMANDS.get(name, ()))
