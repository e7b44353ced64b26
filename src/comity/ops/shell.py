"""The connection behind `comity cli`: it sends commands as typed, and yields their replies.

It never reconnects once a command may have run. A new connection would lack the login, the watched keys and
the open transaction that later commands rely on. Only a first command that its node has rejected goes to
another, because a user with few rights cannot ask beforehand which node serves.
"""

import re
from collections.abc import Iterator, Sequence

from comity.client.adapter import get_connection, socket_of
from comity.formats import phrases, resp
from comity.formats.errors import ProtocolError
from comity.ops.errors import CommandError
from comity.ops.login import current
from comity.ops.redis_connection import NO_NODE_SERVES, connect, database_in, open_best_node, resolve_url
from comity.ops.reply_text import Reply, read_reply

HANDSHAKE_TIMEOUT_S = 5.0
_SUBSCRIBING = (b"SUBSCRIBE", b"PSUBSCRIBE", b"SSUBSCRIBE")
_UNSUBSCRIBING = (b"UNSUBSCRIBE", b"PUNSUBSCRIBE", b"SUNSUBSCRIBE")
_WITHOUT_REPLY = (b"SYNC", b"PSYNC", b"REPLCONF ACK", b"CLIENT REPLY OFF", b"CLIENT REPLY SKIP")
_SETTING_STATE = (
    *(b"AUTH", b"HELLO", b"SELECT", b"WATCH", b"MULTI"),
    *(b"COMITY.CONSISTENCY", b"COMITY.SESSION", b"COMITY.PIN"),
)
_REPORTS = (
    *(b"INFO", b"LOLWUT", b"CLIENT INFO", b"CLIENT LIST", b"CLUSTER INFO", b"CLUSTER NODES"),
    *(b"LATENCY DOCTOR", b"LATENCY GRAPH", b"MEMORY DOCTOR"),
)
"""The commands whose string is a page of text, which is shown without quotes."""
_OK, _QUEUED = Reply("+", b"OK"), Reply("+", b"QUEUED")


def _is_one_of(words: Sequence[bytes], commands: Sequence[bytes]) -> bool:
    start = [word.upper() for word in words[:3]]
    return any(start[: len(names)] == names for names in map(bytes.split, commands))


def sets_state(words: Sequence[bytes]) -> bool:
    """Return whether a command decides where, as whom or with which guarantees later commands run."""
    return _is_one_of(words, _SETTING_STATE)


def is_rejection(reply: Reply) -> bool:
    """Return whether a reply says that its node does not serve, and that the command had no effect."""
    text = reply.text.decode(errors="replace") if reply.is_error else ""
    return (
        text.startswith(("CLUSTERDOWN ", "LOADING "))
        and any(phrase in text for phrase in phrases.REJECTIONS)
        and not re.search(phrases.SCRIPT_LOCATION, text)
    )


class Link:
    """A socket that has logged in to a node, and the stream of its replies."""

    def __init__(self, address: str) -> None:
        self._client = connect(address, HANDSHAKE_TIMEOUT_S, library="comity-cli")
        self.socket = socket_of(get_connection(self._client.connection_pool))
        # A blocking command or a subscription may wait for any time, unless the URL sets a limit.
        self.socket.settimeout(current().connection_options.get("socket_timeout"))
        self.stream = self.socket.makefile("rb")

    def close(self) -> None:
        """Close the socket."""
        self.stream.close()
        self._client.close()


class Shell:
    """One connection to a node, and the state that its prompt shows."""

    def __init__(self, address: str) -> None:
        """Connect and log in. Raise `redis.RedisError` or `OSError`."""
        self.address = address
        self.database = 0
        self.is_in_transaction = False
        self.outage = ""
        """Describes each node if none served when this one was chosen."""
        self.spare_addresses: list[str] = []
        """Where the first command may go instead."""
        self._queued: list[Sequence[bytes]] = []
        self.link = Link(address)

    @property
    def prompt(self) -> str:
        """The address, the database unless it is 0, and whether a transaction is open."""
        database = f"[{self.database}]" if self.database else ""
        return f"{self.address}{database}{'(TX)' if self.is_in_transaction else ''}> "

    def run(self, words: Sequence[bytes]) -> Iterator[Reply]:
        """Send a command and yield its replies, without end for a subscription or MONITOR.

        Raise `ValueError` for a command that cannot be sent, and `CommandError` if the connection is lost.
        """
        if _is_one_of(words, _WITHOUT_REPLY):
            raise ValueError("this command has no ordinary reply, so it was not sent")
        if self.is_in_transaction and _is_one_of(words, _SUBSCRIBING + _UNSUBSCRIBING):
            raise ValueError("this command has a reply for each channel, so it cannot be sent after MULTI")
        try:
            yield from self._replies(words)
        except (EOFError, OSError, ProtocolError) as error:
            cause = str(error) or "the server closed the connection"
            raise CommandError(
                f"{self.address}: {cause}; the command may or may not have taken effect", 1
            ) from None

    def close(self) -> None:
        """Close the connection, which discards an open transaction."""
        self.link.close()

    def _first_reply(self, words: Sequence[bytes]) -> Reply:
        spare, self.spare_addresses = self.spare_addresses, []
        listed = [self.address, *spare]
        while True:
            self.link.socket.sendall(resp.array([resp.bulk(word) for word in words]))
            reply = read_reply(self.link.stream)
            if len(listed) == 1 or not is_rejection(reply):
                return reply
            try:
                other = _open_among(spare, self.database)
            except CommandError:  # No node is left, or none can be opened.
                nodes = ", ".join(sorted(listed))
                self.outage = f"\nNone of these nodes serves: {nodes}\n{NO_NODE_SERVES}"
                return reply
            self.close()
            self.address, self.link, spare = other.address, other.link, other.spare_addresses

    def _replies(self, words: Sequence[bytes]) -> Iterator[Reply]:
        reply = self._first_reply(words)
        # RESP3 can push a message, such as an invalidation, ahead of the reply.
        while reply.kind == ">" and not _is_one_of(words, _SUBSCRIBING + _UNSUBSCRIBING):
            yield reply
            reply = read_reply(self.link.stream)
        self._track(words, reply)
        yield reply._replace(kind="=") if reply.kind == "$" and _is_one_of(words, _REPORTS) else reply
        if reply.is_error or reply == _QUEUED:
            return
        if _is_one_of(words, _UNSUBSCRIBING):
            yield from (read_reply(self.link.stream) for _ in words[2:])
        while _is_one_of(words, (*_SUBSCRIBING, b"MONITOR")):
            yield read_reply(self.link.stream)

    def _track(self, words: Sequence[bytes], reply: Reply) -> None:
        name = words[0].upper()
        if reply == _QUEUED and self.is_in_transaction:
            self._queued.append(words)
        elif name == b"MULTI" and reply == _OK:
            self.is_in_transaction, self._queued = True, []
        elif name == b"SELECT" and reply == _OK:
            self.database = int(words[1])
        elif name == b"RESET" and not reply.is_error:
            self.is_in_transaction, self.database = False, 0
        elif name == b"DISCARD" and reply == _OK:
            self.is_in_transaction = False
        elif name == b"EXEC":
            self.is_in_transaction = False
            for queued, result in zip(self._queued, reply.items, strict=False):
                self._track(queued, result)


def open_shell(url: str) -> Shell:
    """Connect to a node of a --url that serves, and select its database. Raise `CommandError`."""
    try:
        addresses, database = resolve_url(url), database_in(url)
    except ValueError as error:
        raise CommandError(str(error), 2) from None
    return _open_among(addresses, database)


def _open_among(addresses: list[str], database: int) -> Shell:
    shell, outage = open_best_node(addresses, Shell, HANDSHAKE_TIMEOUT_S)

    def spare() -> list[str]:
        return [] if outage else [each for each in addresses if each != shell.address]

    shell.outage, shell.spare_addresses = outage, spare()
    for reply in shell.run([b"SELECT", b"%d" % database]) if database else ():
        if reply.is_error:
            shell.close()
            raise CommandError(f"cannot select database {database}: {reply.text.decode()}{shell.outage}", 1)
    shell.spare_addresses = spare()
    return shell
