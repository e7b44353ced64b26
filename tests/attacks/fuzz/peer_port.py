"""Fuzzer input for the peer port: messages of every protocol, recorded in a simulation and then mutated.

A "stranger" has no cluster key and never gets past the handshake. A "member" has the key and impersonates a
running node, so its messages reach every protocol.
"""

import socket
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any

import msgspec
from tests.attacks.fuzz.mutator import EDGES, Mutator

from comity.formats.frames import FrameParser, Message, encode_frame, encode_parts
from comity.formats.handshake import (
    DIALLER,
    MAX_HANDSHAKE_BYTES,
    Challenge,
    Hello,
    decode_challenge,
    decode_proof,
    encode_challenge,
    encode_hello,
    encode_proof,
    encode_rejection,
    prove,
)
from comity.keyspaces.catalogue import FIRST_GROUP_ID
from comity.node.runtime.messages.core import KIND_CORE
from comity.node.runtime.turn import Envelope
from comity.protocols import load
from comity.protocols.primary_backup.terms import make_term
from comity.replica import SeededRng
from comity.simulator.generate import case_of
from comity.simulator.simulation import Simulation

SAMPLES = 20
"""The number of samples kept per message type."""
SIMULATED_MS = 1_500
MAX_REPEATED_BYTES = 10_000
"""Larger batches are not repeated, because encoding them would slow the attacker down."""

KEYSPACE_OF = {"raft": "raft-keyspace"}
"""The simulation profile of a protocol, where its name differs. This profile also includes the nodes'
reports.
"""

Numbers = Mapping[str, Mapping[str, int]]
"""The current numeric replica state (term, commit index, ...) of each keyspace, by field name."""


@cache
def recorded(protocol: str) -> tuple[tuple[int, bytes], ...]:
    """Simulate a keyspace of the protocol, and return (kind, body) samples of every message type sent."""
    found: dict[object, list[tuple[int, bytes]]] = defaultdict(list)
    codec = load()[protocol].codec

    def see(source: int, target: int, sent_ns: int, arrival_ns: int, envelopes: Sequence[Envelope]) -> None:
        for group, kind, body in envelopes:
            if group >= FIRST_GROUP_ID or protocol == "raft":
                samples = found[type(codec.decode(body)) if kind == KIND_CORE else kind]
                if len(samples) < SAMPLES:
                    samples.append((kind, bytes(body)))

    kind = KEYSPACE_OF.get(protocol, protocol)
    simulation = Simulation(case_of(1, duration_ms=SIMULATED_MS, protocol=kind))
    simulation.cluster.network.on_frame = see
    simulation.run()
    return tuple(sample for samples in found.values() for sample in samples)


class FrameForger:
    """A generator of forged frames for keyspaces given as (name, group ID, protocol)."""

    def __init__(self, rng: SeededRng, keyspaces: Sequence[tuple[str, int, str]]) -> None:
        self.rng = rng
        self.changes = Mutator(rng)
        self.keyspaces = keyspaces
        self.protocols = load()
        self.recorded = {protocol: recorded(protocol) for _, _, protocol in keyspaces}

    def message(self, now: Numbers) -> Message:
        """Return a recorded message updated with the current replica state, usually with one field
        mutated.
        """
        rng = self.rng
        name, group, protocol = rng.pick(tuple(self.keyspaces))
        kind, body = rng.pick(self.recorded[protocol])
        numbers = now.get(name, {})
        self.changes.numbers = (*EDGES, *numbers.values())
        if kind == KIND_CORE and rng.chance(0.8):
            message: Any = self.protocols[protocol].codec.decode(body)
            known = {field: numbers[field] for field in message.__struct_fields__ if field in numbers}
            body = msgspec.msgpack.encode(msgspec.structs.replace(message, **known))
        if rng.chance(0.7):
            try:
                body = msgspec.msgpack.encode(self.changes.changed(msgspec.msgpack.decode(body)))
            except TypeError, OverflowError, msgspec.DecodeError:  # Some messages have no body.
                body = self.changes.damaged(body)
        elif rng.chance(0.1):
            body = self.changes.damaged(body)
        return group, kind, body

    def frames(self, now: Numbers) -> bytes:
        """Return encoded frames. Most are well-formed, because a malformed frame closes the connection."""
        rng = self.rng
        messages = [self.message(now) for _ in range(1 + rng.below(6))]
        if rng.chance(0.1) and sum(len(body) for _, _, body in messages) < MAX_REPEATED_BYTES:
            messages *= 100
        data = encode_frame(messages)
        if rng.chance(0.05):
            data = b"".join(encode_parts(messages[0]))
        if rng.chance(0.2):
            data *= 2
        return self.changes.damaged(data) if rng.chance(0.02) else data


def unauthenticated_conversations(seed: int, nodes: int) -> Iterator[list[bytes]]:
    """Yield the chunks of one unauthenticated connection at a time: a failing handshake followed by
    frames.
    """
    rng = SeededRng(seed, "strangers")
    changes = Mutator(rng)
    forger = FrameForger(rng, [("default", 0, "raft")])
    while True:
        hello = Hello(
            cluster=rng.pick(("comity", "comity", "comity", "other")),
            node=1 + rng.below(nodes + 1),
            incarnation=rng.pick(EDGES[:9]),
            peer=rng.pick(("", "127.0.0.1:1", "x")),
            nonce=changes.noise(16),
            asks=rng.pick((b"", b"n" * 16)),
        )
        opening = encode_hello(hello)
        if rng.chance(0.5):
            value = changes.changed(msgspec.to_builtins(hello, builtin_types=(bytes,)))
            opening = encode_frame(
                [(0, rng.pick((255, 254, 253, 0)), msgspec.msgpack.encode(value, enc_hook=repr))]
            )
        proof = rng.pick(
            (
                encode_proof(b""),
                encode_proof(changes.noise(32)),
                encode_challenge(Challenge(node=hello.node, nonce=b"n" * 16, keyed=False)),
                encode_rejection("no"),
                opening,
            )
        )
        data = opening + proof + forger.frames({})
        if rng.chance(0.3):
            data = changes.damaged(data)
        if rng.chance(0.05):
            data = changes.noise(4000)
        yield changes.pieces(data)


def introduce(port: int, hello: Hello, key: bytes) -> socket.socket:
    """Return an authenticated peer connection. Raise `FrameError` if the handshake is rejected."""
    link = socket.create_connection(("127.0.0.1", port), 10)
    parser = FrameParser(MAX_HANDSHAKE_BYTES)

    def answer() -> list[Message]:
        while True:
            data = link.recv(MAX_HANDSHAKE_BYTES)
            if not data:
                raise ConnectionResetError("closed during the handshake")
            if frames := parser.feed(data):
                return frames[0]

    link.sendall(encode_hello(hello))
    challenge = decode_challenge(answer())
    link.sendall(encode_proof(prove(key, DIALLER, hello, challenge)))
    decode_proof(answer())
    return link


def numbers_of(status: Mapping[str, Any]) -> Numbers:
    """Extract each keyspace's numeric state from a node's status, under the field names that messages use."""
    found = {}
    for name, group in status["groups"].items():
        numbers = {field: value for field, value in group.items() if type(value) is int}
        numbers.setdefault("epoch", numbers.get("term", 0))
        if "start" in numbers:
            numbers["reign"] = make_term(numbers["epoch"], numbers["start"])
        found[name] = numbers
    return found
