"""The charter of a keyspace: who holds it and who may write, signed by an operator.

Nothing that the control group decides can change it. The next version is in force once the keyspace's own log
has ordered it. A file has all versions, the first one first.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Annotated

import msgspec

from comity.protocols.byzantine import signatures
from comity.protocols.byzantine.options import ByzantineOptions
from comity.replica import NodeId

Key = Annotated[bytes, msgspec.Meta(min_length=signatures.KEY_BYTES, max_length=signatures.KEY_BYTES)]
MOST_REPLICAS = 64
CHARTER_BYTES = 16_000
"""A node takes no more from somebody who has not logged in."""


class CharterError(ValueError):
    """A charter cannot be used: says why."""


class Replica(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A node that holds the keyspace."""

    key: Key = msgspec.field(name="key")
    peer: str = msgspec.field(name="peer")
    redis: str = msgspec.field(name="redis")
    open: bool = msgspec.field(name="open", default=False)
    """Whether it signs the writes of its stock clients. Whoever can log in there may write then, and so may
    this node."""


class Charter(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One version."""

    name: str = msgspec.field(name="name")
    identity: Key = msgspec.field(name="identity")
    """Drawn once. All that is signed names it, and so is worth nothing in any other keyspace."""
    version: Annotated[int, msgspec.Meta(ge=1, le=1 << 31)] = msgspec.field(name="version", default=1)
    operator: Key = msgspec.field(name="operator")
    """Signs the next version, and the first."""
    replicas: dict[Annotated[int, msgspec.Meta(ge=1, le=1 << 31)], Replica] = msgspec.field(name="replicas")
    clients: dict[str, Key] = msgspec.field(name="clients", default={})
    """Who may give orders, by a name for people."""
    options: ByzantineOptions = msgspec.field(name="options", default=ByzantineOptions())
    signature: bytes = msgspec.field(name="signature", default=b"")

    @property
    def liars(self) -> int:
        """How many replicas may do anything: f."""
        return liars_among(len(self.replicas))

    @property
    def quorum(self) -> int:
        """Any two sets of so many have an honest replica in common."""
        return quorum_of(len(self.replicas))

    def proposer(self, height: int, round_: int) -> NodeId:
        """Each in turn: so nobody can keep a request out for long."""
        return sorted(self.replicas)[(height + round_) % len(self.replicas)]

    def witnessed(self, node: NodeId, digest: bytes, signature: bytes) -> bool:
        """Whether that node is a replica, and has signed this."""
        replica = self.replicas.get(node)
        return replica is not None and signatures.is_signed(replica.key, digest, signature)

    def digest(self) -> bytes:
        """What the operator signs."""
        unsigned = msgspec.to_builtins(msgspec.structs.replace(self, signature=b""), str_keys=True)
        return signatures.digest_of("charter", msgspec.msgpack.encode(unsigned, order="deterministic"))

    def signed(self, secret: bytes) -> Charter:
        """With the operator's signature."""
        return msgspec.structs.replace(self, signature=signatures.sign(secret, self.digest()))

    def flaw(self, before: Charter | None) -> str:
        """Why it cannot follow that one, or be the first; empty where it can."""
        kept = before or self
        if self.version != (before.version + 1 if before else 1):
            return "its version number does not follow the previous version"
        if (self.name, self.identity, self.options) != (kept.name, kept.identity, kept.options):
            return "its name, identity or options differ from the previous version"
        if not 4 <= len(self.replicas) <= MOST_REPLICAS:
            return f"it has {len(self.replicas)} replicas; a Byzantine keyspace needs 4 to {MOST_REPLICAS}"
        if len(msgspec.json.encode(self)) > CHARTER_BYTES:
            return f"it is larger than {CHARTER_BYTES} bytes; reduce it by sharing keys between clients"
        keys = {replica.key for replica in self.replicas.values()}
        if len(keys) < len(self.replicas) or not keys.isdisjoint({self.operator, *self.clients.values()}):
            return "a replica's key is used more than once; give each replica its own key"
        if not signatures.is_signed(kept.operator, self.digest(), self.signature):
            return "it is not signed by the operator, or was modified after signing"
        return ""


def liars_among(replicas: int) -> int:
    """Fewer than a third."""
    return (replicas - 1) // 3


def quorum_of(replicas: int) -> int:
    """2f+1 of 3f+1."""
    return (replicas + liars_among(replicas)) // 2 + 1


def write_charters(versions: Sequence[Charter]) -> bytes:
    """As a file has them: JSON."""
    return msgspec.json.format(msgspec.json.encode(versions), indent=1) + b"\n"


def read_charters(data: bytes) -> list[Charter]:
    """All versions, each signed as it has to be. Raises `CharterError`."""
    try:
        versions = msgspec.json.decode(data, type=list[Charter])
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CharterError(
            f"not a valid charter ({error}); create one with `comity charter create`"
        ) from None
    if not versions:
        raise CharterError("the charter is empty; create one with `comity charter create`")
    for before, charter in [(None, versions[0]), *pairwise(versions)]:
        if flaw := charter.flaw(before):
            raise CharterError(f"version {charter.version} of the charter of {charter.name!r}: {flaw}")
    return versions


def amended(charter: Charter, data: bytes) -> Charter:
    """The charter in force after an amendment was ordered: the same, unless that is its next version."""
    try:
        following = msgspec.json.decode(data, type=Charter)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return charter
    return charter if following.flaw(charter) else following


def read_secret(data: bytes) -> bytes:
    """A secret, as a file has it: hexadecimal. Raises `CharterError`."""
    if not re.fullmatch(rb"[0-9a-f]{64}", data.strip()):
        raise CharterError("not a valid key: expected 64 hexadecimal digits")
    return bytes.fromhex(data.decode())
