"""Commands for client-side caching: CLIENT TRACKING, CACHING, GETREDIR and TRACKINGINFO."""

from collections.abc import Callable
from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.client_state import Tracking
from comity.node.clients.connection import Connection
from comity.node.clients.ids import is_issued_by
from comity.node.dispatch.local import CLIENT_FLAGS, Commands, subcommand
from comity.node.dispatch.tracking import TrackingTable
from comity.store.compat.arguments import integer, syntax_error
from comity.store.errors import CommandError

MAX_PREFIXES = 1000
MODES = {b"BCAST", b"OPTIN", b"OPTOUT", b"NOLOOP"}
"""The options of CLIENT TRACKING that take no value."""
NOT_TRACKING = (
    b"ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode "
    b"enabled"
)
REDIRECT_TO_OTHER_NODE = (
    b"ERR The client ID you want redirect to does not exist on this node; open both connections to the same "
    b"node"
)
MODE_SWITCH_ERROR = (
    b"ERR You can't switch %b mode on/off before disabling tracking for this client, and then re-enabling it "
    b"with a different mode."
)
PREFIX_OVERLAP_ERROR = (
    b"ERR Prefix '%b' overlaps with an existing prefix '%b'. Prefixes for a single client must not overlap."
)


@dataclass(eq=False)
class CachingCommands(Commands):
    """The CLIENT subcommands that configure client-side caching."""

    tracking: TrackingTable
    on_broadcast: Callable[[Connection], None]
    """Called when a client turns on BCAST."""

    def __post_init__(self) -> None:
        self.declare(
            subcommand("CLIENT TRACKING ON|OFF [REDIRECT client-id] [PREFIX prefix]... "
                "[BCAST] [OPTIN] [OPTOUT] [NOLOOP]", -3, CLIENT_FLAGS, self._client_tracking, "6.0.0",
                "Turn invalidation messages for client-side caching on or off"),
            subcommand("CLIENT TRACKINGINFO", 2, CLIENT_FLAGS, _trackinginfo, "6.2.0",
                "Return the client-side caching settings of this connection"),
            subcommand("CLIENT CACHING YES|NO", 3, CLIENT_FLAGS, _caching, "6.0.0",
                "Choose whether to track the keys that the next command reads"),
            subcommand("CLIENT GETREDIR", 2, CLIENT_FLAGS, _getredir, "6.0.0",
                "Return the ID of the client that receives the invalidations"),
        )  # fmt: skip

    def _client_tracking(self, connection: Connection, args: list[bytes]) -> bytes:
        switch = args[2].upper()
        if switch not in (b"ON", b"OFF"):
            raise syntax_error()
        tracking, modes = self._parse_options(connection, args[3:])
        if switch == b"OFF":
            self.tracking.disable(connection)
            return resp.OK
        before = connection.subscriber.tracking
        if {b"OPTIN", b"OPTOUT"} <= modes:
            raise CommandError(b"ERR You can't specify both OPTIN mode and OPTOUT mode")
        if b"BCAST" in modes and modes & {b"OPTIN", b"OPTOUT"}:
            raise CommandError(b"ERR OPTIN and OPTOUT are not compatible with BCAST")
        if before is not None and bool(before.prefixes) != (b"BCAST" in modes):
            raise CommandError(MODE_SWITCH_ERROR % b"BCAST")
        if before is not None and before.mode and tracking.mode not in ("", before.mode):
            raise CommandError(MODE_SWITCH_ERROR % b"OPTIN/OPTOUT")
        if b"BCAST" in modes:
            self._check_visible(connection, tracking.prefixes)
            tracking.prefixes = _merge_prefixes(
                before.prefixes if before is not None else (), tracking.prefixes
            )
        elif tracking.prefixes:
            raise CommandError(b"ERR PREFIX option requires BCAST mode to be enabled")
        self.tracking.enable(connection, tracking)
        if tracking.prefixes:
            self.on_broadcast(connection)
        return resp.OK

    def _check_visible(self, connection: Connection, prefixes: tuple[bytes, ...]) -> None:
        """Raise `CommandError` for a prefix whose keys are all in a leaderless keyspace."""
        for prefix in prefixes:
            groups = self.router.tables[connection.database].groups_of_prefix(prefix)
            if len({each.keyspace_name for each in groups}) == 1 and groups[0].keys_take_turns:
                raise CommandError(
                    f"ERR BCAST is not supported in keyspace '{groups[0].keyspace_name}': it is leaderless, "
                    "so no node sees all of its changes; track its keys without BCAST, or use raft".encode()
                )

    def _parse_options(self, connection: Connection, words: list[bytes]) -> tuple[Tracking, set[bytes]]:
        """Parse the options of CLIENT TRACKING into tracking settings and the set of mode flags."""
        tracking, modes, given = Tracking(connection.number), set[bytes](), iter(words)
        for word in given:
            option = word.upper()
            if option in MODES:
                modes.add(option)
            elif option not in (b"REDIRECT", b"PREFIX") or (value := next(given, None)) is None:
                raise syntax_error()
            elif option == b"PREFIX":
                tracking.prefixes = (*tracking.prefixes, value)
            elif tracking.redirect:
                raise CommandError(b"ERR A client can only redirect to a single other client")
            else:
                tracking.redirect = integer(value)
                tracking.redirect_number = self._redirect_target(tracking.redirect).number
        tracking.noloop = b"NOLOOP" in modes
        tracking.mode = next((mode.decode().lower() for mode in (b"OPTIN", b"OPTOUT") if mode in modes), "")
        return tracking, modes

    def _redirect_target(self, identifier: int) -> Connection:
        """Return the connection with a client ID. It must be local: a link to another node can lose
        invalidations.
        """
        target = self.clients.find(identifier)
        if target is not None:
            return target
        others = set(self.router.default.core.members.everyone()) - {self.context.node}
        if any(is_issued_by(node, identifier) for node in others):
            raise CommandError(REDIRECT_TO_OTHER_NODE)
        raise CommandError(b"ERR The client ID you want redirect to does not exist")


def _merge_prefixes(existing: tuple[bytes, ...], requested: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return a client's tracked prefixes with the new ones added. Raises `CommandError` if any two
    overlap.
    """
    added = [
        prefix
        for prefix in dict.fromkeys(requested or (() if existing else (b"",)))
        if prefix not in existing
    ]
    if len(existing) + len(added) > MAX_PREFIXES:
        raise CommandError(b"ERR a client can track at most %d prefixes" % MAX_PREFIXES)
    for at, prefix in enumerate(added):
        for other in (*existing, *added[at + 1 :]):
            if prefix.startswith(other) or other.startswith(prefix):
                raise CommandError(PREFIX_OVERLAP_ERROR % (prefix[:128], other[:128]))
    return (*existing, *added)


def _caching(connection: Connection, args: list[bytes]) -> bytes:
    tracking, value = connection.subscriber.tracking, args[2].upper()
    if tracking is None or not tracking.mode:
        raise CommandError(NOT_TRACKING)
    if value not in (b"YES", b"NO"):
        raise syntax_error()
    mode = "optin" if value == b"YES" else "optout"
    if tracking.mode != mode:
        raise CommandError(
            b"ERR CLIENT CACHING %b is only valid when tracking is enabled in %b mode."
            % (value, mode.upper().encode())
        )
    tracking.caching = value == b"YES"
    return resp.OK


def _getredir(connection: Connection, args: list[bytes]) -> bytes:
    return resp.integer(
        -1 if connection.subscriber.tracking is None else connection.subscriber.tracking.redirect
    )


def _trackinginfo(connection: Connection, args: list[bytes]) -> bytes:
    tracking = connection.subscriber.tracking
    flags = ["off" if tracking is None else "on"]
    redirect, prefixes = -1, tuple[bytes, ...]()
    if tracking is not None:
        redirect, prefixes = tracking.redirect, tracking.prefixes
        value = "" if tracking.caching is None else f"caching-{'yes' if tracking.caching else 'no'}"
        flags += [tracking.mode, value, "bcast" if prefixes else "", "noloop" if tracking.noloop else ""]
        flags += ["broken_redirect" if tracking.redirect_broken else ""]
    pairs = [
        (
            resp.bulk(b"flags"),
            resp.members([resp.bulk(flag.encode()) for flag in flags if flag], connection.protocol),
        ),
        (resp.bulk(b"redirect"), resp.integer(redirect)),
        (resp.bulk(b"prefixes"), resp.array([resp.bulk(prefix) for prefix in prefixes])),
    ]
    return resp.mapping(pairs, connection.protocol)
