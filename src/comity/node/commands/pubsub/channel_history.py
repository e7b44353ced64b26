"""Remembers the channels of the messages that a peer was not given."""

from collections import OrderedDict

from comity.node.runtime.messages.publication import MissedChannels

MAX_CHANNELS = 1000
"""This many fit into one frame even if every name has the maximum length."""


class ChannelHistory:
    """The time of the last message on each of the most recently used channels."""

    def __init__(self) -> None:
        self._published_ns: OrderedDict[tuple[bytes, bool], int] = OrderedDict()
        self._forgotten_ns: int | None = None

    def add(self, channel: bytes, sharded: bool, published_ns: int) -> None:
        """Record a message."""
        name = channel, sharded
        self._published_ns[name] = max(published_ns, self._published_ns.pop(name, published_ns))
        if len(self._published_ns) > MAX_CHANNELS:
            self._forget(self._published_ns.popitem(last=False)[1])

    def _forget(self, published_ns: int) -> None:
        if self._forgotten_ns is None or self._forgotten_ns < published_ns:
            self._forgotten_ns = published_ns

    def merge(self, missed: MissedChannels, now_ns: int) -> None:
        """Record the messages of a `report`."""
        for channel, sharded, age_ns in missed.channels:
            self.add(channel, sharded, now_ns - age_ns)
        if missed.others_age_ns is not None:
            self._forget(now_ns - missed.others_age_ns)

    def report(self, now_ns: int) -> MissedChannels:
        """Describe the channels, including the forgotten ones."""
        channels = [(*each, now_ns - at_ns) for each, at_ns in self._published_ns.items()]
        return MissedChannels(channels, None if self._forgotten_ns is None else now_ns - self._forgotten_ns)
