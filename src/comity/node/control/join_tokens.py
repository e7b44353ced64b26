"""Single-use join tokens, which a new node needs in order to join a cluster that has users.

`comity member add` creates a token, and the catalogue stores its hash. Once the node has presented the token,
the hash is replaced by the name of the node's data directory, so that the token cannot be reused.
"""

import hmac
from dataclasses import dataclass
from hashlib import sha256

from comity.keyspaces.catalogue import Catalogue, with_join_tokens
from comity.node.control.metadata_group import MetadataGroup

KEY_ID_DIGITS = 12
JOINED_PREFIX = "="
"""The prefix that marks a stored value as a joined node's data directory name, and not a token hash."""


def hash_token(token: str) -> str:
    """Return the SHA-256 hash that the catalogue stores in place of a join token."""
    return sha256(token.encode()).hexdigest()


def key_id(cluster_key: str) -> str:
    """Return a short, one-way identifier of a cluster key."""
    return sha256(b"comity key id " + cluster_key.encode()).hexdigest()[:KEY_ID_DIGITS]


def new_token(random: bytes, generated_key: str) -> str:
    """Return a join token. If the cluster generated its own key, the token ends with that key's ID."""
    return f"{random.hex()}.{key_id(generated_key)}" if generated_key else random.hex()


def key_id_in(token: str) -> str:
    """Return the key ID in a join token, or "" if it has no complete one."""
    found = token.partition(".")[2]
    return found if len(found) == KEY_ID_DIGITS else ""


@dataclass(eq=False)
class JoinTokens:
    """Checks the join tokens of connecting peers."""

    metadata: MetadataGroup
    in_container: bool = False

    def rejection_reason(self, node: int, directory: str, token: str) -> str:
        """Return why a connecting node is rejected, or "" to accept it. If this node leads the metadata
        group, it also proposes to consume a valid join token.

        A node is accepted if the catalogue has no token for it, if it presents the right one, or if it joined
        earlier with this data directory.
        """
        stored = self.metadata.catalogue.join_tokens.get(node)
        if node in self.metadata.gateways and self._needs_new_token(node, directory):
            task = "" if self.in_container else "repeat `comity deploy add --gateway`, or "
            return (
                f"gateway {node} has a new data directory, and needs a new join token: {task}"
                "run `comity member add --new-token` and start it with --join-token"
            )
        if stored is None:
            return ""
        if stored.startswith(JOINED_PREFIX):
            if hmac.compare_digest(stored.encode(), (JOINED_PREFIX + directory).encode()):
                return ""
            return (
                f"node {node} has already joined with a different data directory: remove it and add "
                "a new node"
            )
        if not hmac.compare_digest(stored, hash_token(token)):
            problem = "presented the wrong join token" if token else "presented no join token"
            return (
                f"node {node} {problem}: start it with --join-token; `comity member add --new-token` or "
                f"COMITY.TOKEN INVITE {node} creates a new token"
            )
        self._consume_token(node, directory)
        return ""

    def _needs_new_token(self, node: int, directory: str) -> bool:
        catalogue = self.metadata.catalogue
        if (stored := catalogue.join_tokens.get(node)) is None:  # It joined before the cluster had users.
            return catalogue.acl_enforced and catalogue.directories.get(node, directory) != directory
        return stored.startswith(JOINED_PREFIX) and stored != JOINED_PREFIX + directory

    def _consume_token(self, node: int, directory: str) -> None:
        """On the metadata leader, propose replacing a used token's hash with the node's data
        directory name.
        """
        joined = JOINED_PREFIX + directory

        def edit(catalogue: Catalogue) -> Catalogue:
            if node not in catalogue.join_tokens or catalogue.join_tokens[node].startswith(JOINED_PREFIX):
                return catalogue
            return with_join_tokens(catalogue, {**catalogue.join_tokens, node: joined})

        if self.metadata.is_leader:
            self.metadata.change(
                edit, "the join token", lambda now: now.join_tokens.get(node) == joined, lambda _: None
            )
