"""Credentials and checks for the peer handshake, and reports of connection state."""

from collections.abc import Mapping

import msgspec

from comity.formats.errors import FrameError
from comity.formats.handshake import Hello
from comity.formats.versions import Formats
from comity.node.control.join_tokens import key_id
from comity.node.groups.directory_checks import lost_state_rejection
from comity.server.host_loop import HostLoop
from comity.server.peers.cluster_key import ClusterKeyFile
from comity.server.tls import Tls


class PeerAuthenticator:
    """The handshake state and policy that all incoming and outgoing peer connections share."""

    def __init__(
        self,
        driver: HostLoop,
        secret: ClusterKeyFile,
        advertised: str,
        tls: Tls | None,
        addresses: Mapping[int, str],
    ) -> None:
        self.driver = driver
        self.tls = tls
        self.cluster_key = secret
        config = driver.host.config
        own = next((member for member in config.members if member.node == config.node), None)
        self.node = config.node
        self.frame_bytes = config.bounds.frame_bytes
        """Messages larger than this are sent in parts."""
        stemmers = driver.host.context.stemmers
        self._hello = Hello(
            cluster=config.cluster,
            node=config.node,
            incarnation=driver.host.start_count,
            peer=own.peer if own is not None else advertised,
            redis=own.redis if own is not None else "",
            directory=config.directory,
            invitation=config.invitation,
            can_stem=stemmers is None or not stemmers.problem,
        )
        self.configured_addresses = dict(addresses)
        """Each peer's address in the current settings, tried when its address in the membership fails."""
        self.authenticated: dict[int, str] = {}
        """The peers that have proved that they hold the cluster key: node ID -> data directory ID."""
        self.frames_dropped = 0
        """The number of frames dropped because the peer's connection was down or full."""
        self._rejections: dict[int, str] = {}
        """The reason for each peer's last rejection of this node, until it accepts a connection."""
        self._pending_key_writes = 0

    @property
    def announced_key_id(self) -> str:
        """The value of `Challenge.key_id`. A key from the settings may be guessable, so it has none."""
        secret = self.cluster_key
        is_private = self.tls is not None and not self.tls.optional
        return key_id(secret.text) if is_private and secret.text and not secret.is_from_settings else ""

    def own_address(self) -> str:
        """Return where peers reach this node. Until it has been added, it may know only where it listens."""
        return self.driver.host.peers.own_address or self._hello.peer

    def hello(self, nonce: bytes = b"", asks: bytes = b"", peer: int = 0) -> Hello:
        """Return the first handshake message of an outgoing connection to `peer`.

        A non-empty `asks` is the nonce of a `Hello` that this node received, and asks the peer whether it
        sent that one.
        """
        peers = self.driver.host.peers
        return msgspec.structs.replace(
            self._hello,
            nonce=nonce,
            peer=self.own_address(),
            asks=asks,
            formats=peers.own_formats,
            progress=peers.progress_for(peer),
            encryption=peers.encryption.stated_to(peer),
        )

    def check_hello(self, hello: Hello) -> None:
        """Raise `FrameError` if a peer's first handshake message names another cluster or an
        invalid node ID.
        """
        if hello.cluster != self._hello.cluster:
            raise FrameError(f"this is cluster {self._hello.cluster!r}, not {hello.cluster!r}")
        if hello.node == self.node:
            raise FrameError(f"this is node {self.node} itself; two nodes must not share a node ID")
        if hello.node < 1:
            raise FrameError("node IDs start at 1")

    def missing_key_error(self, node: int, hello: Hello | None = None) -> str:
        """Return why a peer that has not proved the cluster key must be rejected.

        Return "" if it may instead be authenticated by connecting back to its listed address.
        """
        if self.cluster_key.is_from_settings:
            return f"node {node} presented no cluster key; start it with --cluster-key-file or --secrets"
        if not self.authenticated.get(node):
            return ""
        peers = self.driver.host.peers
        if peers.is_gateway(node):
            # It has lost the key with its directory. Send it nothing until it is readmitted.
            directory = peers.jobs.wal.directories.get(node) if hello is None else hello.directory
            if directory and directory != self.authenticated[node]:
                return ""
            if hello is None:
                return f"gateway {node} has no cluster key, and has not been readmitted yet"
        if hello is not None:
            forgotten = peers.directories.rejection(node, hello.incarnation, hello.directory)
        else:  # On an outgoing connection, only its own handshakes tell why it has no key.
            forgotten = lost_state_rejection(node) if node in peers.directories.seen_without_data_ns else ""
        return forgotten or (
            f"node {node} no longer presents the cluster key; copy the file cluster.key "
            "from the data directory of another member into its own, or, if that is encrypted, the output of "
            "`comity encryption-keys cluster-key`"
        )

    def save_cluster_key(self, text: str) -> None:
        """Save the key that the cluster has agreed on, and start using it once it is durable."""
        secret = self.cluster_key
        # A replay of the log may pass through another key, whose write is still under way.
        if secret.is_from_settings or (not self._pending_key_writes and secret.holds(text)):
            return
        self._pending_key_writes += 1

        def kept(error: BaseException | None) -> None:
            self._pending_key_writes -= 1
            if error is None:
                secret.text = text
                self.driver.log_event("the cluster's key is known", file=secret.path)
            else:
                self.driver.log_event("the cluster's key cannot be kept", file=secret.path, error=str(error))

        if secret.path:
            self.driver.run_in_thread(lambda: secret.write(text), kept)
        else:
            kept(None)

    def on_link_up(self, peer: int, formats: Formats) -> None:
        """Tell the host that the connection to a peer is established."""
        self._rejections.pop(peer, None)
        self.driver.deliver(self.driver.host.peers.link_up, peer, formats)

    def on_link_down(self, peer: int, refused: bool) -> None:
        """Tell the host that the connection to a peer broke or could not be opened. `refused` means that the
        peer's port is closed.
        """
        self.driver.deliver(self.driver.host.peers.link_down, peer, refused)

    def on_rejected(self, peer: int, reason: str) -> None:
        """Report that a peer rejected this node's connection, or failed to authenticate."""
        if self._rejections.get(peer) != reason:  # Log each reason once, not at every reconnect.
            self._rejections[peer] = reason
            planned = {"planned": True} if reason == not_added_reason(self.node, peer) else {}
            self.driver.log_event("peer refused the link", peer=peer, reason=reason, **planned)
        self.driver.deliver(self.driver.host.peers.on_handshake_rejected, peer, reason)


def not_added_reason(node: int, listener: int) -> str:
    """Return the rejection message for a new node that `comity member add` has not added yet."""
    return (
        f"node {node} presented no cluster key, and node {listener} has no address for it; add it "
        f"to the cluster (comity member add {node} ...), or list it in --members of node {listener}"
    )
