"""etcd's flags for the quota and for automatic compaction. Like `options.py`, it imports no protobuf."""

import math
import re
from typing import NamedTuple

from comity.parsing.scalars import InvalidValueError, parse_duration, parse_size
from comity.server.errors import SettingsError

PERIODIC, REVISION = "periodic", "revision"
_MAX_NUMBER = 1 << 62


class SpaceOptions(NamedTuple):
    """What a front sets in its store. None leaves a setting as it is."""

    quota_bytes: int | None = None
    """As in etcd, 0 is the default, and a negative number is no quota."""
    retention: tuple[int, int] | None = None
    """The milliseconds and the number of revisions to keep. Either is 0 for no limit."""


def parse_space_options(quota: str, mode: str, retention: str) -> SpaceOptions:
    """Parse the values of the three flags, each of which may be empty. Raise `SettingsError`."""
    if mode not in ("", PERIODIC, REVISION):
        raise SettingsError(f"--auto-compaction-mode is {mode!r}", f"use {PERIODIC} or {REVISION}")
    return SpaceOptions(
        _parse_quota(quota) if quota else None, _parse_retention(mode, retention) if retention else None
    )


def _parse_quota(text: str) -> int:
    try:
        return -1 if re.fullmatch(r"-0*[1-9][0-9]*", text) else min(parse_size(text), _MAX_NUMBER)
    except InvalidValueError as error:
        raise SettingsError(error.about("--quota-backend-bytes")) from None


def _parse_retention(mode: str, text: str) -> tuple[int, int]:
    """A number without a unit counts revisions or hours."""
    try:
        if mode != REVISION:
            return min(math.ceil(parse_duration(text, "h") * 3_600_000), _MAX_NUMBER), 0
        if not re.fullmatch(r"[0-9]{1,18}", text):
            raise InvalidValueError(text, "a number of revisions, such as 1000")
        return 0, int(text)
    except InvalidValueError as error:
        raise SettingsError(error.about("--auto-compaction-retention")) from None
