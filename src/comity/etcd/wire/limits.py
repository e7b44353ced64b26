"""What clients may use of a port."""

from dataclasses import dataclass

from comity.formats.etcd_limits import MAX_REQUEST_BYTES, REQUEST_BYTES, TXN_OPS


@dataclass(frozen=True)
class Limits:
    """The limits of one port. A connection is a *stranger* until a known caller has had a response on it."""

    connections: int = 10_000
    """At this number, a new connection replaces the oldest stranger, or waits if there is none."""
    streams: int = 2048
    """The concurrent calls of one gRPC connection. Clients queue further ones."""
    header_bytes: int = 16 << 10
    request_bytes: int = REQUEST_BYTES
    """The size of one request in protobuf's encoding."""
    txn_ops: int = TXN_OPS
    """The operations in a transaction. The handler counts them, and the port leaves room for their JSON."""
    connection_request_bytes: int = 16 << 20
    """The large requests that one gRPC connection has under way. Flow control holds back further ones."""
    port_request_bytes: int = 256 << 20
    """All requests in memory. Beyond this, the connection that has the most is closed, strangers first."""
    stream_reply_bytes: int = 256 << 10
    """A stream is full with this much unsent."""
    stream_overflow_bytes: int = 4 * MAX_REQUEST_BYTES
    """A stream ends if its handler sends on with this much unsent. One event can have two values."""
    connection_reply_bytes: int = 16 << 20
    """With this much unsent on a connection, each stream that has anything unsent is full. With this much in
    unary replies alone, further unary calls wait.
    """
    port_reply_bytes: int = 512 << 20
    """All unsent replies. Beyond this, the connection that has held the most for the longest is closed."""
    handshake_s: int = 10
    """The time for HTTP/2's preface, or for the head of the first HTTP/1 request."""
    stall_s: int = 60
    """The time for sending a request, and how long a stranger may idle or an ended call may stay unread."""
    control_frames: int = 5000
    """The burst of frames that advance no call, such as resets, pings and settings. Responses earn more."""
    control_frames_per_s: int = 200
