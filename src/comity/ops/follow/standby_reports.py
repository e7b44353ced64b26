"""Tells a primary which format its standby has, so that the primary does not finalize an upgrade first."""

import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any

import redis

from comity.formats.versions import SUPPORTED
from comity.node.runtime.messages.backup import STANDBY_FORMAT
from comity.observe.status import Status, decode_status
from comity.ops.errors import CommandError
from comity.ops.redis_connection import execute
from comity.ops.transfer.connection import BulkConnection, is_error

REPORT_INTERVAL_S = 60.0
TIMEOUTS = {"socket_connect_timeout": 2.0, "socket_timeout": 10.0}


def report_format(standby_url: str, primary: Sequence[dict[str, Any]]) -> None:
    """Report once, to the first node that accepts it. `primary` has the connection options of each.

    A failure needs no handling here: the primary keeps waiting, and its status says for what.
    """
    try:
        status = decode_status(execute(standby_url, "COMITY.STATUS"))
    except CommandError:
        status = Status()  # It is reported as an unknown standby.
    usable = min(status.format, SUPPORTED.newest)
    words = b"COMITY.BACKUP", STANDBY_FORMAT.encode(), status.identity.encode(), b"%d" % usable
    for options in primary:
        with suppress(redis.RedisError, OSError), closing(BulkConnection(options | TIMEOUTS)) as connection:
            if not is_error(connection.call(*words)):
                return


@contextmanager
def reporting_format(standby_url: str, primary: Sequence[dict[str, Any]]) -> Iterator[None]:
    """Report periodically on a thread, because a promotion must not wait for a primary that is lost."""
    ended = threading.Event()

    def report() -> None:
        while not ended.is_set():
            report_format(standby_url, primary)
            ended.wait(REPORT_INTERVAL_S)

    if primary:
        threading.Thread(target=report, name="standby reports", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
