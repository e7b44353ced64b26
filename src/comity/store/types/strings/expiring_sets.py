"""Batches that hold nothing but SETs with an expiry option, as caches and session stores send them.

Like a batch of plain SETs, such a batch is parsed once, and each pair goes straight to `CommandContext.put`.
"""

from functools import reduce
from operator import iadd

from comity.store.errors import CommandError
from comity.store.payloads.batches import SET_SPELLINGS
from comity.store.state.context import CommandContext
from comity.store.types.strings.commands import expiry_time
from comity.store.types.write_options import EXPIRY_OPTIONS

_WORDS = 5
"""The length of `SET key value option time`."""


def set_all_expiring(ctx: CommandContext, commands: list[list[bytes]]) -> bool:
    """Execute the commands and return True if all are valid SETs whose only option is the same one of EX, PX,
    EXAT and PXAT. Otherwise do nothing.
    """
    first = commands[0]
    if len(first) != _WORDS or first[0] not in SET_SPELLINGS or set(map(len, commands)) != {_WORDS}:
        return False
    words: list[bytes] = reduce(iadd, commands, [])
    option, times = first[3].upper(), words[4::_WORDS]
    if (
        option not in EXPIRY_OPTIONS
        or words[3::_WORDS].count(first[3]) < len(commands)
        or not SET_SPELLINGS.issuperset(words[::_WORDS])
    ):
        return False
    try:
        expiry_times = {text: expiry_time(ctx, b"set", option, text) for text in dict.fromkeys(times)}
    except CommandError:
        return False
    ctx.put_all(words[1::_WORDS], words[2::_WORDS], map(expiry_times.__getitem__, times))
    return True
