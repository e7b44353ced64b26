"""The RESP reply parser of the tests. It uses hiredis, so it shares no mistake with comity's encoder."""

import hiredis

INCOMPLETE = object()
"""Stands for a reply that has not arrived in full. False and None are valid replies."""


class ReplyParser:
    """Parses a stream of replies. Iterating yields those that have arrived in full.

    `error` converts the text of an error reply that is not nested in another reply. The other options are
    those of `hiredis.Reader`, such as `encoding`.
    """

    def __init__(self, error=hiredis.ReplyError, **options):
        self._error = error
        self._reader = hiredis.Reader(notEnoughData=INCOMPLETE, **options)

    def feed(self, data):
        self._reader.feed(data)
        return self

    def take(self):
        """Return the next reply, or `INCOMPLETE`."""
        reply = self._reader.gets()
        return self._error(str(reply)) if isinstance(reply, hiredis.ReplyError) else reply

    def has_data(self):
        return self._reader.has_data()

    def __iter__(self):
        return iter(self.take, INCOMPLETE)


def parse_replies(data, **options):
    """Return all complete replies in `data`."""
    return list(ReplyParser(**options).feed(data))


def parse_reply(data, **options):
    """Return the reply in `data`, which must hold exactly one."""
    parser = ReplyParser(**options).feed(data)
    reply = parser.take()
    assert reply is not INCOMPLETE, f"no complete reply: {data[:200]!r}"
    assert not parser.has_data(), f"more than one reply: {data[:200]!r}"
    return reply
