"""The commands and scripts with which a worker takes a job, according to the flag "takes_work"."""

import re
from functools import lru_cache

from comity.store.command_table import TABLE

WORK_COMMANDS = frozenset(name for name, command in TABLE.items() if "takes_work" in command.flags)
WORK_LABELS = frozenset(name.decode().lower() for name in WORK_COMMANDS)

_QUOTED_NAME = re.compile(
    rb"""["'\[](?:%b)["'\]]""" % b"|".join(map(re.escape, sorted(WORK_COMMANDS))), re.IGNORECASE
)
_EMPTY_REPLIES = (b"-", b"_", b"$-1", b"*-1", b"*0", b"~0", b"%0", b":0")


def has_found_work(reply: bytes) -> bool:
    """Return whether the reply to one of the `WORK_COMMANDS` may contain a job."""
    return not reply.startswith(_EMPTY_REPLIES)


@lru_cache(maxsize=1)  # The functions of a library share its source.
def names_work_command(source: bytes) -> bool:
    """Return whether Lua source has one of the `WORK_COMMANDS` as a string literal."""
    return _QUOTED_NAME.search(source) is not None
