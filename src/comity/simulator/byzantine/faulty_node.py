"""Nodes that lie: an honest host, and between it and the world somebody who has its keys.

`FaultyNode` knows no protocol: it treats messages as bytes and fields, and so can be set on any.
`Traitor` knows
the Byzantine one. Neither knows a shell, so chaos has the same in real processes.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Collection
from typing import Any

import msgspec

from comity.node import Host, Turn
from comity.node.runtime.messages import KIND_CORE
from comity.replica import NodeId, SeededRng

LIES = {
    "withhold": "temporarily drop messages to some nodes",
    "delay": "send messages late",
    "replay": "resend old messages",
    "mutate": "alter one field of a message",
    "equivocate": "send conflicting messages to different nodes",
    "forge": "send requests that no client issued or signed",
}
"""What any replica can do."""
SPELL_NS = 400_000_000
"""For so long it favours the same peers."""
REMEMBERED = 256
_VALUE = re.compile(rb"(?<![a-z])[sgap](?=\d\d)")
"""How values of simulated clients begin."""

Said = tuple[NodeId, int, bytes]
"""(to whom, in which group, the message)."""


def falsified(data: bytes) -> bytes:
    """With values that nobody has written, of the same length."""
    return _VALUE.sub(b"X", data)


class FaultyNode:
    """That of one host. control: whether it lies in the control group, or in all others."""

    def __init__(self, host: Host, stream: SeededRng, lies: Collection[str], control: bool = False) -> None:
        self.host, self.stream, self.lies, self.control = host, stream, lies, control
        self.invented: list[Said] = []
        """What leaves with the next turn, beside what the host says."""
        self._old: deque[Said] = deque(maxlen=REMEMBERED)
        self._late: deque[tuple[int, Said]] = deque(maxlen=REMEMBERED)
        self._spell = -1
        self._favoured: dict[NodeId, bool] = {}

    def does(self, lie: str, probability: float = 1.0) -> bool:
        """Whether it tells that lie now."""
        return lie in self.lies and self.stream.chance(probability)

    def favours(self, peer: NodeId) -> bool:
        """Whether a peer is told the truth these days."""
        if self._spell != (spell := self.host.context.now_ns // SPELL_NS):
            self._spell, self._favoured = spell, {}
        if peer not in self._favoured:
            self._favoured[peer] = self.stream.chance(0.5)
        return self._favoured[peer]

    def twist(self, turn: Turn) -> Turn:
        """What leaves the node instead."""
        frames: dict[NodeId, list[Any]] = {}
        said: list[Said] = []
        for peer, envelopes in turn.frames:
            for number, kind, body in envelopes:
                if kind == KIND_CORE and self.control == (number == 0):
                    said += [(peer, number, each) for each in self.instead(peer, bytes(body))]
                else:
                    frames.setdefault(peer, []).append((number, kind, body))
        said, self.invented = self._mistreated(said) + self.invented, []
        for peer, number, body in said:
            frames.setdefault(peer, []).append((number, KIND_CORE, body))
        turn.frames = list(frames.items())
        return turn

    def instead(self, peer: NodeId, body: bytes) -> list[bytes]:
        """What a peer is told for one message."""
        lied_to = self.does("forge") or (self.does("equivocate") and not self.favours(peer))
        return [falsified(body) if lied_to else body]

    def _mistreated(self, said: list[Said]) -> list[Said]:
        now_ns, stream = self.host.context.now_ns, self.stream
        leaving: list[Said] = []
        while self._late and self._late[0][0] <= now_ns:
            leaving.append(self._late.popleft()[1])
        for each in said:
            peer, number, body = each
            self._old.append(each)
            if self.does("replay", 0.1):
                leaving.append(self._old[stream.below(len(self._old))])
            if self.does("mutate", 0.1):
                leaving.append((peer, number, self.mutated(body)))
            elif self.does("delay", 0.2):
                self._late.append((now_ns + stream.below(SPELL_NS), each))
            elif not self.does("withhold") or self.favours(peer):
                leaving.append(each)
        return leaving

    def mutated(self, body: bytes) -> bytes:
        """With one field changed a little (Winter et al., "Randomized testing of Byzantine fault tolerant
        algorithms", 2023)."""
        return msgspec.msgpack.encode(self._changed(msgspec.msgpack.decode(body)))

    def _changed(self, value: Any) -> Any:
        match value:
            case bool():
                return not value
            case int():
                return min(max(0, value + self.stream.pick((-1, 1, 1, 2))), (1 << 63) - 1)
            case bytes() if value:
                at = self.stream.below(len(value))
                return value[:at] + bytes([value[at] ^ 1]) + value[at + 1 :]
            case list() if value:
                at = self.stream.below(len(value))
                return [*value[:at], self._changed(value[at]), *value[at + 1 :]]
        return value
