"""The charter (the operator-signed list of replicas and clients) and signing keys of a simulated Byzantine
keyspace.

Signatures are idealized, as in the papers: a hash that simulated attackers compute only for their own keys.
Ed25519 would dominate the run time, and the unit and chaos tests cover it.
"""

from collections.abc import Mapping
from functools import cache
from hashlib import sha256

from comity.formats.versions import SUPPORTED
from comity.node.host import Host
from comity.protocols.byzantine import ByzantineOptions, signatures
from comity.protocols.byzantine.charter import ORIGINAL_FORMAT, Charter, Replica
from comity.protocols.byzantine.messages import Vote
from comity.replica import SeededRng
from comity.simulator.byzantine.attacker import ProtocolAttacker
from comity.simulator.byzantine.faulty_node import FaultyNode
from comity.simulator.settings import Case
from comity.simulator.sim_profiles import NAME

SMALL_LOG_OPTIONS = ByzantineOptions(keep_log_bytes=2 << 10, max_log_bytes=256 << 10, chunk_bytes=2 << 10)
"""Small log limits, so that lagging replicas often need a snapshot."""

_public_key_of = cache(signatures.public_key_of)
IDEAL_SIGNATURE_PATCHES = (
    (signatures, "sign", lambda secret, digest: sha256(_public_key_of(secret) + digest).digest()),
    (signatures, "is_signed", lambda key, digest, signature: signature == sha256(key + digest).digest()),
)


def signing_key_of(owner: int | str) -> bytes:
    """Return the deterministic signing key of a node, the "client" or the "operator"."""
    return sha256(f"secret of {owner}".encode()).digest()


def faulty_node_for(case: Case, host: Host, control: bool) -> FaultyNode:
    """Create the Byzantine wrapper that tampers with the messages of `host`.

    With `control` it targets the metadata group, unless the node has a Byzantine keyspace.
    """
    stream = SeededRng(case.seed, f"liar {host.config.node} {host.incarnation}")
    if not host.byzantine_replicas:
        return FaultyNode(host, stream, case.lies, control)

    def elsewhere(vote: Vote) -> list[tuple[int, bytes]]:
        """Return every node's signature of `vote` for a different keyspace."""
        digest = vote.digest(b"another keyspace")
        return [(node, signatures.sign(signing_key_of(node), digest)) for node in range(1, case.nodes + 1)]

    return ProtocolAttacker(
        host, stream, case.lies, {node: signing_key_of(node) for node in case.liars}, elsewhere
    )


def charter_of(case: Case) -> Charter:
    """Return the signed charter for a case, with every node as a replica. Two in three seeds begin in the
    original format, which the amendment during the run raises.

    If the case has ordinary (non-BFT) clients, only honest replicas accept them. A Byzantine replica that
    accepted them could issue valid writes of its own, which no client history would contain.
    """
    stock = bool(case.rounds) or not all(client.doubts for client in case.clients)
    return signed_charter(
        NAME,
        {node: stock and node not in case.liars for node in range(1, case.nodes + 1)},
        ByzantineOptions(**case.settings.options) if case.rounds else SMALL_LOG_OPTIONS,
        SUPPORTED.newest if case.seed % 3 == 2 else ORIGINAL_FORMAT,
    )


def signed_charter(
    name: str, is_open: Mapping[int, bool], options: ByzantineOptions, format_: int
) -> Charter:
    """Return a signed charter. `is_open` says for each replica whether it accepts ordinary clients."""
    replicas = {
        node: Replica(_public_key_of(signing_key_of(node)), f"node{node}:1", f"node{node}:2", is_open[node])
        for node in is_open
    }
    return (
        Charter(
            name=name,
            identity=bytes(32),
            operator=_public_key_of(signing_key_of("operator")),
            replicas=replicas,
            clients={"client": _public_key_of(signing_key_of("client"))},
            options=options,
        )
        .in_format(format_)
        .signed(signing_key_of("operator"))
    )
