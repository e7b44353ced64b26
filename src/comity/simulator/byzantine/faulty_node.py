"""Byzantine nodes, modelled as a correct node whose outgoing messages an attacker rewrites.

`FaultyNode` treats messages as bytes and fields, so it works with any protocol. `ProtocolAttacker`
understands the BFT protocol. Neither does I/O, so chaos runs use them in real processes too.
"""

import re
from collections import deque
from collections.abc import Collection
from typing import Any

import msgspec

from comity.node.host import Host
from comity.node.runtime.messages.core import KIND_CORE
from comity.node.runtime.turn import Turn
from comity.replica import NodeId, SeededRng

MISBEHAVIORS = {
    "withhold": "temporarily drop messages to some nodes",
    "delay": "send messages late",
    "replay": "resend old messages",
    "mutate": "alter one field of a message",
    "equivocate": "send conflicting messages to different nodes",
    "forge": "send requests that no client issued or signed",
}
"""The protocol-independent misbehaviors, with their descriptions."""
FAVOUR_PERIOD_NS = 400_000_000
"""How long a Byzantine node keeps treating the same peers correctly, and the bound on its message delays."""
MAX_REMEMBERED_MESSAGES = 256
_VALUE = re.compile(rb"(?<![a-z])[sgap](?=\d\d)")
"""Matches the first letter of a value written by a simulated client."""

Outgoing = tuple[NodeId, int, bytes]
"""An outgoing message: (peer, group number, encoded message)."""


def falsified(data: bytes) -> bytes:
    """Return `data` with client values replaced by same-length values that no client wrote."""
    return _VALUE.sub(b"X", data)


class FaultyNode:
    """Tampers with the replication messages that one node sends.

    With `control`, only the metadata group's messages are affected; otherwise those of all other groups.
    """

    def __init__(self, host: Host, stream: SeededRng, lies: Collection[str], control: bool = False) -> None:
        self.host, self.stream, self.misbehaviors, self.targets_metadata_group = host, stream, lies, control
        self.injected_messages: list[Outgoing] = []
        """Extra messages to send at the end of the node's next event loop turn."""
        self._replayable_messages: deque[Outgoing] = deque(maxlen=MAX_REMEMBERED_MESSAGES)
        self._delayed_messages: deque[tuple[int, Outgoing]] = deque(maxlen=MAX_REMEMBERED_MESSAGES)
        self._period = -1
        """The number of the `FAVOUR_PERIOD_NS` interval for which `_favoured` was drawn."""
        self._favoured: dict[NodeId, bool] = {}

    def should_misbehave(self, lie: str, probability: float = 1.0) -> bool:
        """Return True, with the given probability, if the misbehavior `lie` is enabled."""
        return lie in self.misbehaviors and self.stream.chance(probability)

    def favours(self, peer: NodeId) -> bool:
        """Return True if `peer` is spared from withholding and equivocation in the current period."""
        if self._period != (spell := self.host.context.now_ns // FAVOUR_PERIOD_NS):
            self._period, self._favoured = spell, {}
        if peer not in self._favoured:
            self._favoured[peer] = self.stream.chance(0.5)
        return self._favoured[peer]

    def targets(self, group: int) -> bool:
        """Return True if the messages of the group with this number are tampered with."""
        return self.targets_metadata_group == (group == 0)

    def tamper(self, turn: Turn) -> Turn:
        """Rewrite the outgoing frames of `turn` in place, and return it."""
        frames: dict[NodeId, list[Any]] = {}
        said: list[Outgoing] = []
        for peer, envelopes in turn.frames:
            for number, kind, body in envelopes:
                if kind == KIND_CORE and self.targets(number):
                    said += [(peer, number, each) for each in self.rewrite(peer, bytes(body))]
                else:
                    frames.setdefault(peer, []).append((number, kind, body))
        said, self.injected_messages = self._disrupt(said) + self.injected_messages, []
        for peer, number, body in said:
            frames.setdefault(peer, []).append((number, KIND_CORE, body))
        turn.frames = list(frames.items())
        return turn

    def rewrite(self, peer: NodeId, body: bytes) -> list[bytes]:
        """Return the messages to send to `peer` in place of `body`."""
        lied_to = self.should_misbehave("forge") or (
            self.should_misbehave("equivocate") and not self.favours(peer)
        )
        return [falsified(body) if lied_to else body]

    def _disrupt(self, said: list[Outgoing]) -> list[Outgoing]:
        """Replay, mutate, delay or withhold messages, and return those to send now."""
        now_ns, stream = self.host.context.now_ns, self.stream
        leaving: list[Outgoing] = []
        while self._delayed_messages and self._delayed_messages[0][0] <= now_ns:
            leaving.append(self._delayed_messages.popleft()[1])
        for each in said:
            peer, number, body = each
            self._replayable_messages.append(each)
            if self.should_misbehave("replay", 0.1):
                leaving.append(self._replayable_messages[stream.below(len(self._replayable_messages))])
            if self.should_misbehave("mutate", 0.1):
                leaving.append((peer, number, self.mutated(body)))
            elif self.should_misbehave("delay", 0.2):
                self._delayed_messages.append((now_ns + stream.below(FAVOUR_PERIOD_NS), each))
            elif not self.should_misbehave("withhold") or self.favours(peer):
                leaving.append(each)
        return leaving

    def mutated(self, body: bytes) -> bytes:
        """Alter one field of a message slightly (Winter et al., "Randomized testing of Byzantine fault
        tolerant algorithms", 2023).
        """
        return msgspec.msgpack.encode(self._mutated_value(msgspec.msgpack.decode(body)))

    def _mutated_value(self, value: Any) -> Any:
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
                return [*value[:at], self._mutated_value(value[at]), *value[at + 1 :]]
        return value
