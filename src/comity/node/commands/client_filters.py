"""The filters of CLIENT LIST and CLIENT KILL, which select connections by their CLIENT LIST fields."""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from comity.node.clients.ids import is_issued_by
from comity.parsing.addresses import host_in, with_brackets
from comity.store.compat.arguments import integer, syntax_error
from comity.store.errors import CommandError

ClientFields = Mapping[str, object]
"""The fields of a connection's line in CLIENT LIST that a filter can test."""
Condition = Callable[[ClientFields], bool]

TEXT_FIELDS = {
    b"ADDR": "addr",
    b"LADDR": "laddr",
    b"USER": "user",
    b"NAME": "name",
    b"LIB-NAME": "lib-name",
    b"LIB-VER": "lib-ver",
}
"""The CLIENT LIST field that each filter compares with its value as text."""
SUBSCRIBED_BY_TYPE = {b"NORMAL": False, b"PUBSUB": True, b"MASTER": None, b"REPLICA": None, b"SLAVE": None}
"""Whether the clients of each type have subscriptions. Redis's replication types match no connection."""
KNOWN_FLAGS = frozenset("OSMPxbtRBdcuAUreTIiEN")
"""The flags that Valkey defines. Those that comity never sets match no connection."""
NEGATION = b"NOT-"
NON_NEGATABLE_FILTERS = (b"SKIPME", b"MAXAGE", b"IDLE")


@dataclass(eq=False)
class ClientFilter:
    """A conjunction of filters. If a filter is repeated, the last one counts, but IDs accumulate."""

    skips_caller: bool
    """Whether the connection that sent the command is left out (SKIPME)."""
    ids: set[int] | None = None
    """The client IDs to select, or None for any."""
    excluded_ids: set[int] = field(default_factory=set)
    node: int | None = None
    """The only node whose clients can match, or None for any."""
    users: list[bytes] = field(default_factory=list)
    """The users that the filters name, which must exist."""
    conditions: dict[bytes, Condition] = field(default_factory=dict)
    """The filters other than ID and SKIPME, by option name."""

    def covers(self, node: int) -> bool:
        """Return whether a node can have matching clients."""
        return self.node in (None, node) and (
            self.ids is None or any(is_issued_by(node, each) for each in self.ids)
        )

    def admits_id(self, identifier: int) -> bool:
        """Return whether a client ID passes the filters on IDs."""
        return (self.ids is None or identifier in self.ids) and identifier not in self.excluded_ids

    def admits(self, fields: ClientFields) -> bool:
        """Return whether a connection passes all other filters."""
        return not self.conditions or all(condition(fields) for condition in self.conditions.values())


def parse_filter(words: list[bytes], *, skips_caller: bool) -> ClientFilter:
    """Parse the arguments after CLIENT LIST or CLIENT KILL. `skips_caller` is the default of SKIPME."""
    found, rest = ClientFilter(skips_caller), deque(words)
    while rest:
        option = rest.popleft().upper()
        name = option.removeprefix(NEGATION)
        negated = name != option
        if not rest or (negated and name in NON_NEGATABLE_FILTERS):
            raise syntax_error()
        if name == b"ID":
            if negated:
                found.excluded_ids |= _take_ids(rest)
            else:
                found.ids = (found.ids or set()) | _take_ids(rest)
            continue
        value = rest.popleft()
        if name == b"SKIPME":
            if value.lower() not in (b"yes", b"no"):
                raise syntax_error()
            found.skips_caller = value.lower() == b"yes"
            continue
        condition = _condition(name, value)
        found.conditions[option] = _negation(condition) if negated else condition
        if name == b"USER":
            found.users.append(value)
        elif option == b"NODE":
            found.node = integer(value)
    return found


def _take_ids(words: deque[bytes]) -> set[int]:
    """Remove and return the client IDs at the start of `words`."""
    ids = set()
    while words:
        try:
            identifier = integer(words[0])
        except CommandError:
            break
        if identifier < 1:
            raise CommandError(b"ERR client-id should be greater than 0")
        ids.add(identifier)
        words.popleft()
    if not ids:
        raise syntax_error()
    return ids


def _negation(condition: Condition) -> Condition:
    return lambda fields: not condition(fields)


def _condition(name: bytes, value: bytes) -> Condition:
    text = value.decode("latin-1")
    if name in (b"ADDR", b"LADDR"):
        return lambda fields: with_brackets(str(fields[TEXT_FIELDS[name]])) == with_brackets(text)
    if name in TEXT_FIELDS:
        return lambda fields: fields[TEXT_FIELDS[name]] == text
    if name == b"IP":
        return lambda fields: host_in(str(fields["addr"])) == text
    if name == b"TYPE":
        if value.upper() not in SUBSCRIBED_BY_TYPE:
            raise CommandError(b"ERR Unknown client type '%b'" % value[:128])
        subscribed = SUBSCRIBED_BY_TYPE[value.upper()]
        return lambda fields: ("P" in str(fields["flags"])) is subscribed
    if name == b"FLAGS":
        flags = set(text)
        if not flags <= KNOWN_FLAGS:
            raise CommandError(b"ERR Unknown flags found in the provided filter: %b" % value[:128])
        return lambda fields: flags <= set(str(fields["flags"]))
    if name == b"CAPA":
        if value.strip(b"r"):
            raise CommandError(b"ERR Unknown capa found in the provided filter: %b" % value[:128])
        return lambda _: not value  # No connection has the capability `r`, to follow redirections.
    if name in (b"MAXAGE", b"IDLE"):
        seconds, key = _number(name.lower(), value, 1), "age" if name == b"MAXAGE" else "idle"
        return lambda fields: int(str(fields[key])) >= seconds
    if name in (b"DB", b"NODE"):
        number, key = _number(name, value, 0), name.decode().lower()
        return lambda fields: fields[key] == number
    raise syntax_error()


def _number(name: bytes, value: bytes, minimum: int) -> int:
    """Parse the value of the filter `name` as an integer of at least `minimum`. Raises `CommandError`."""
    try:
        number = integer(value)
    except CommandError:
        raise CommandError(b"ERR %b is not an integer or out of range" % name) from None
    if number < minimum:
        raise CommandError(b"ERR %b should be %b" % (name, b"greater than 0" if minimum else b"0 or greater"))
    return number
