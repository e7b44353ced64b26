"""Parses replies and keeps their RESP types, which client libraries drop."""

from typing import NamedTuple


class Reply(NamedTuple):
    """A reply. An aggregate has `items`, with a map's keys and values in turn; any other has `text`."""

    kind: str
    """The first character in RESP, or "$-1" or "*-1" for the nulls of RESP2."""
    text: bytes = b""
    items: tuple[Reply, ...] = ()

    def __str__(self) -> str:
        if self.kind in ("*", "%", "~", ">"):
            return f"{self.kind}[{', '.join(map(str, self.items))}]"
        return self.kind + repr(self.text)[2:-1]


def parse(data: bytes) -> Reply:
    """Parse one complete reply."""
    return _parse(data, 0)[0]


def cursor_in(reply: bytes | None) -> int | None:
    """Return the cursor after a page of an aggregation, which is 0 at the end, or None after a failure."""
    return int(parse(reply).items[1].text) if reply and reply[:1] == b"*" else None


def split(data: bytes) -> tuple[list[bytes], bytes]:
    """Return the complete replies at the start of `data`, and the rest."""
    replies: list[bytes] = []
    start = at = 0
    missing = 1
    while (end := data.find(b"\r\n", at)) >= 0:
        kind, line, at = data[at], data[at + 1 : end], end + 2
        missing -= 1
        if kind in b"$=" and line != b"-1":
            at += int(line) + 2
        elif kind in b"*%~>" and line != b"-1":
            missing += int(line) * (2 if kind in b"%" else 1)
        if not missing and at <= len(data):
            replies.append(data[start:at])
            start, missing = at, 1
    return replies, data[start:]


def _parse(data: bytes, at: int) -> tuple[Reply, int]:
    end = data.index(b"\r\n", at)
    kind, line, at = chr(data[at]), data[at + 1 : end], end + 2
    if kind in "$*" and line == b"-1":
        return Reply(kind + "-1"), at
    if kind in "$=":
        return Reply(kind, data[at : at + int(line)]), at + int(line) + 2
    if kind not in "*%~>":
        return Reply(kind, line), at
    items = []
    for _ in range(int(line) * (2 if kind == "%" else 1)):
        item, at = _parse(data, at)
        items.append(item)
    return Reply(kind, items=tuple(items)), at
