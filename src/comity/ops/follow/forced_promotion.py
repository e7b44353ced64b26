"""Looks for signs that a standby's primary is not lost, before a promotion without the follower."""

import time

from comity.ops.errors import CommandError
from comity.ops.follow.comity_block import Call, write_state
from comity.ops.follow.follower import SIGN_OF_LIFE_S, SILENT_LAG_S
from comity.ops.follow.segments.opening import any_answers
from comity.ops.follow.sender import now_ms
from comity.ops.transfer.servers import NO_LOGIN, options_by_address

POLLS = 12


def require_lost_primary(call: Call) -> None:
    """Raise `CommandError` if the standby still receives data, or if the cluster that it followed answers.

    A standby that followed a backup does not know its primary's address.
    """
    state = write_state(call)
    if not state.follower:
        return
    if _answers(state.source):
        sign = f"the primary at {state.source} answers"
    elif _advances(call, state.as_of_ms):
        sign = "the follower is still copying"
    else:
        return
    raise CommandError(
        f"{sign}, so --force could lose writes, or leave two clusters that accept them; nothing was changed. "
        "Run `comity promote` where the follower runs, after starting it if necessary, or pass --allow-loss",
        1,
    )


def _answers(url: str) -> bool:
    """The stored URL has no password, and may name files of another machine. No login is sent."""
    plain = url.partition("?")[0]
    if plain.startswith(("rediss://", "valkeys://")):
        plain += "?ssl_cert_reqs=none"
    elif not plain.startswith(("redis://", "valkey://", "unix://")):
        return False
    return any_answers([each | NO_LOGIN for each in options_by_address(plain)])


def _advances(call: Call, as_of_ms: int) -> bool:
    if now_ms() - as_of_ms > SILENT_LAG_S * 1000:
        return False
    for _ in range(POLLS):
        time.sleep(SIGN_OF_LIFE_S / POLLS)
        if write_state(call).as_of_ms > as_of_ms:
            return True
    return False
