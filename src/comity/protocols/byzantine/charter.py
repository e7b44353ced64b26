"""The charter: an operator-signed definition of a Byzantine keyspace's replicas and clients.

The metadata group cannot change it. A new version takes effect once the keyspace's own log has ordered it. A
charter file holds all versions, oldest first.
"""

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Annotated

import msgspec

from comity.protocols.byzantine import signatures
from comity.protocols.byzantine.options import ByzantineOptions
from comity.replica import NodeId

Key = Annotated[bytes, msgspec.Meta(min_length=signatures.KEY_BYTES, max_length=signatures.KEY_BYTES)]
"""An Ed25519 public key, or a keyspace ID of the same length."""
ORIGINAL_FORMAT = 7
"""The format of a keyspace whose charter names none."""
FIRST_NAMED_FORMAT, MAX_FORMAT = 10, 255
NamedFormat = Annotated[int, msgspec.Meta(ge=FIRST_NAMED_FORMAT, le=MAX_FORMAT)]
"""A format that a charter or a block names. `ORIGINAL_FORMAT` is never named, because earlier releases cannot
decode the field, and all replicas must agree on what is malformed.
"""
MAX_REPLICAS = 64
MAX_CHARTER_BYTES = 16_000
"""The maximum encoded size of a charter, which must fit in a request from an unauthenticated client."""


class CharterError(ValueError):
    """An invalid charter or key file."""


class Replica(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A replica's public key and addresses in a charter."""

    key: Key = msgspec.field(name="key")
    peer: str = msgspec.field(name="peer")
    """The address for connections from other replicas."""
    redis: str = msgspec.field(name="redis")
    """The address for Redis clients."""
    open: bool = msgspec.field(name="open", default=False)
    """Whether the replica signs writes for ordinary Redis clients. If so, the node itself and anyone who can
    log in to it may write.
    """


class Charter(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One version of the signed definition of a Byzantine keyspace."""

    name: str = msgspec.field(name="name")
    identity: Key = msgspec.field(name="identity")
    """The keyspace's random ID. Every signature covers it, which prevents replay in another keyspace."""
    version: Annotated[int, msgspec.Meta(ge=1, le=1 << 31)] = msgspec.field(name="version", default=1)
    operator: Key = msgspec.field(name="operator")
    """The public key that signs the next version. The first version is signed by its own operator key."""
    replicas: dict[Annotated[int, msgspec.Meta(ge=1, le=1 << 31)], Replica] = msgspec.field(name="replicas")
    clients: dict[str, Key] = msgspec.field(name="clients", default={})
    """The public keys of the authorized clients, by display name."""
    options: ByzantineOptions = msgspec.field(name="options", default=ByzantineOptions())
    signature: bytes = msgspec.field(name="signature", default=b"")
    named_format: NamedFormat | msgspec.UnsetType = msgspec.field(name="format", default=msgspec.UNSET)
    """The format, unless it is `ORIGINAL_FORMAT`. An unset field is neither encoded nor signed."""

    @property
    def format(self) -> int:
        """The format in which the replicas execute commands; see `comity.formats.versions`."""
        return self.named_format or ORIGINAL_FORMAT

    def in_format(self, number: int) -> Charter:
        """Return a copy with another format. It must be signed again."""
        return msgspec.structs.replace(
            self, named_format=msgspec.UNSET if number == ORIGINAL_FORMAT else number
        )

    @property
    def vote_scope(self) -> bytes:
        """What the signature of a vote covers besides the vote: the keyspace and its format.

        A replica of an earlier release misses a change of format. It can then verify no further block, so it
        applies none in the wrong format.
        """
        return self.identity + bytes([self.named_format]) if self.named_format else self.identity

    @property
    def max_faulty(self) -> int:
        """The number of Byzantine replicas tolerated (f)."""
        return max_faulty_of(len(self.replicas))

    @property
    def quorum(self) -> int:
        """The quorum size. Any two quorums share an honest replica."""
        return quorum_of(len(self.replicas))

    def proposer(self, height: int, round_: int) -> NodeId:
        """Return the round's proposer. The role rotates, so that no replica can censor a request for long."""
        return sorted(self.replicas)[(height + round_) % len(self.replicas)]

    def verify_replica(self, node: NodeId, digest: bytes, signature: bytes) -> bool:
        """Return True if `node` is a replica and `signature` is its valid signature of `digest`."""
        replica = self.replicas.get(node)
        return replica is not None and signatures.is_signed(replica.key, digest, signature)

    def digest(self) -> bytes:
        """Return the digest that the operator signs."""
        unsigned = msgspec.to_builtins(msgspec.structs.replace(self, signature=b""), str_keys=True)
        return signatures.digest_of("charter", msgspec.msgpack.encode(unsigned, order="deterministic"))

    def signed(self, secret: bytes) -> Charter:
        """Return a copy signed with the operator's private key."""
        return msgspec.structs.replace(self, signature=signatures.sign(secret, self.digest()))

    def invalid_reason(self, before: Charter | None) -> str:
        """Return why this version cannot follow `before` (None for the first), or "" if it is valid."""
        kept = before or self
        if self.version != (before.version + 1 if before else 1):
            return "its version number does not follow the previous version"
        if (self.name, self.identity, self.options) != (kept.name, kept.identity, kept.options):
            return "its name, identity or options differ from the previous version"
        if self.format != ORIGINAL_FORMAT and not FIRST_NAMED_FORMAT <= self.format <= MAX_FORMAT:
            return f"its format must be {ORIGINAL_FORMAT}, or at least {FIRST_NAMED_FORMAT}"
        if self.format < kept.format:
            return "its format is older than that of the previous version"
        if not 4 <= len(self.replicas) <= MAX_REPLICAS:
            return f"it has {len(self.replicas)} replicas; a Byzantine keyspace needs 4 to {MAX_REPLICAS}"
        if len(msgspec.json.encode(self)) > MAX_CHARTER_BYTES:
            return f"it is larger than {MAX_CHARTER_BYTES} bytes; reduce it by sharing keys between clients"
        keys = {replica.key for replica in self.replicas.values()}
        if len(keys) < len(self.replicas) or not keys.isdisjoint({self.operator, *self.clients.values()}):
            return "a replica's key is used more than once; give each replica its own key"
        if not signatures.is_signed(kept.operator, self.digest(), self.signature):
            return "it is not signed by the operator, or was modified after signing"
        return ""


def max_faulty_of(replicas: int) -> int:
    """Return the number of Byzantine faults that `replicas` replicas tolerate: fewer than a third."""
    return (replicas - 1) // 3


def quorum_of(replicas: int) -> int:
    """Return the quorum size for `replicas` replicas, which is 2f+1 for 3f+1."""
    return (replicas + max_faulty_of(replicas)) // 2 + 1


def write_charters(versions: Sequence[Charter]) -> bytes:
    """Encode charter versions as the JSON of a charter file."""
    return msgspec.json.format(msgspec.json.encode(versions), indent=1) + b"\n"


def read_charters(data: bytes) -> list[Charter]:
    """Decode a charter file and verify its chain of versions. Raises `CharterError`."""
    try:
        versions = msgspec.json.decode(data, type=list[Charter])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise CharterError(
            f"not a valid charter ({error}); create one with `comity charter create`"
        ) from None
    if not versions:
        raise CharterError("the charter is empty; create one with `comity charter create`")
    for before, charter in [(None, versions[0]), *pairwise(versions)]:
        if reason := charter.invalid_reason(before):
            raise CharterError(f"version {charter.version} of the charter of {charter.name!r}: {reason}")
    return versions


def amended(charter: Charter, data: bytes) -> Charter:
    """Return the charter in `data` if it is a valid next version of `charter`, otherwise `charter`."""
    try:
        following = msgspec.json.decode(data, type=Charter)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return charter
    return charter if following.invalid_reason(charter) else following


def read_secret(data: bytes) -> bytes:
    """Decode a hexadecimal private key file. Raises `CharterError`."""
    if not re.fullmatch(rb"[0-9a-f]{64}", data.strip()):
        raise CharterError("not a valid key: expected 64 hexadecimal digits")
    return bytes.fromhex(data.decode())
