"""The small parts of a `Connection`. Anyone may read a part, but only its owner assigns its fields."""

from collections.abc import Callable

import msgspec

from comity.formats.resp import RequestParser
from comity.node.runtime.spans import ActiveSpan, SpanContext
from comity.replica import NEVER
from comity.security.rights import Permissions
from comity.security.tokens import Token


class Input(msgspec.Struct, eq=False):
    """The bytes that are not commands yet, and the flow control of the socket. `ClientInput` owns it."""

    parser: RequestParser
    partial_bytes: int = 0
    """The buffered bytes of an incomplete request."""
    unparsed: bytes = b""
    """Input that is parsed only when the queue runs low. The connection is paused meanwhile."""
    refill_commands: int = 0
    """The length of the queue at which it runs low."""
    # Whether reading from the socket is paused.
    paused: bool = False
    unpaused_ns: int = 0
    """When reading from the socket was last resumed."""
    final_error: bytes | None = None
    """The error to send before closing, once all earlier commands are answered. No more input is read. It
    is empty if the client has ended its input, and there is nothing to send.
    """
    half_closed: bool = False
    """Whether the client has closed its direction of the connection, and so may be gone."""
    is_reset: bool = False
    """Whether the client has reset the connection, and so is certainly gone. `half_closed` is set too."""


class Login(msgspec.Struct, eq=False):
    """The client's identity. `AccessControl` owns it."""

    permissions: Permissions | None = None
    """The permissions of the authenticated user, or None before authentication."""
    certificate_user: bytes = b""
    """The user named in the client's TLS certificate."""
    certificate_issued_ms: int | None = None
    """When that certificate was issued. None for a client within this process, which needs none."""
    token: Token | None = None
    """The access token with which the client has logged in."""
    follower: str = ""
    """The token with which a standby's follower has marked its connection; see `WriteGate`."""
    is_copying: bool = False
    """Whether the client has sent REV.COPYING; see `comity.security.reserved`."""
    needs_acl_check: bool = False
    """Whether each command must pass `AccessControl.denial`. If false, that check is skipped."""
    is_unconfirmed: bool = False
    """Whether the client has logged in since the ACL lease expired, and so against users that may be old."""
    changed_ns: int = 0
    """When the permissions, the validity of the ACL lease or the write state last changed."""
    has_audited_backup: bool = False
    """Whether the audit log has recorded a COMITY.BACKUP of this connection. It records only the first."""
    pin: Callable[[], bool] | None = None
    """After COMITY.PIN, returns whether the connection still has its keyspace."""
    expects_debugger: bool = False
    """Whether the client has sent SCRIPT DEBUG, and so does not mean its scripts to simply run."""
    has_fence: bool = False
    """Whether `follower`, `pin` or `expects_debugger` is set."""

    def has_lost_pin(self) -> bool:
        """Return whether the keyspace to which the connection is pinned has been swapped or dropped."""
        return self.pin is not None and not self.pin()

    def take_backup_audit(self) -> bool:
        """Return whether this is the connection's first COMITY.BACKUP."""
        is_first, self.has_audited_backup = not self.has_audited_backup, True
        return is_first


class Options(msgspec.Struct, eq=False):
    """What the client has chosen without effect on its requests. The commands that set it own it."""

    name: bytes = b""
    """The name from CLIENT SETNAME or HELLO."""
    library: dict[bytes, bytes] = {}
    """The client library's name and version, from CLIENT SETINFO."""
    switches: frozenset[bytes] = frozenset()
    """Which of CLIENT NO-EVICT and NO-TOUCH are on. Only the flags of CLIENT LIST depend on them."""
    reads_replicas: bool = False
    """Whether the client has sent READONLY, to read slots that other nodes own."""
    has_node_scope: bool = False
    """Whether subscriber counts and the CLIENT subcommands cover only this node, see COMITY.SCOPE."""


class Tracking(msgspec.Struct, eq=False):
    """The CLIENT TRACKING options and state of one connection."""

    number: int
    """The number of the tracking connection."""
    redirect: int = 0
    """The client ID that receives the invalidations, or 0 for the tracking connection itself."""
    redirect_number: int = 0
    """The connection number of that client."""
    prefixes: tuple[bytes, ...] = ()
    """The BCAST prefixes. The client is notified of all keys under them, whether it read them or not."""
    mode: str = ""
    """`optin` tracks only reads after CLIENT CACHING YES; `optout` all but those after CLIENT CACHING NO."""
    noloop: bool = False
    """Whether the client is not notified of its own writes."""
    caching: bool | None = None
    """The CLIENT CACHING choice for the next command, or None."""
    script_reads: set[bytes] = set()
    """The keys that the client's script has read, kept until the script is answered."""
    redirect_broken: bool = False
    """Whether the redirect target has disconnected."""
    has_stale_reply: bool = False
    """Whether the keys of the reply that is being delivered have changed since they were read."""


class Pace(msgspec.Struct, eq=False):
    """The client's share of the admission windows. `Pacing` owns it."""

    commands: int = 0
    """The number of outstanding commands that take room in an `AdmissionWindow`."""


class Forecast(msgspec.Struct, eq=False):
    """What is expected of the client's replies that cannot be produced again. `ReplyForecast` owns it."""

    end: int = NEVER
    """The `Connection.position` up to which commands may start."""
    must_drain: bool = False
    """Whether the commands from `end` on wait until all earlier ones are answered."""
    values: int = 0
    """How many of the admitted commands return values. Their replies are measured afterwards."""
    expected_bytes: int = 0
    """The expected size of those replies."""
    produced_bytes: int = 0
    """The size of all replies before them."""
    reply_bytes: int | None = None
    """The recent size of one such reply, or None before the first."""


class Tracing(msgspec.Struct, eq=False):
    """The trace of the client's command. `TraceSampler` owns it."""

    span: ActiveSpan | None = None
    """The span of the command that is being traced."""
    parent: SpanContext | None = None
    """The parent span that the client supplied for its next command."""
