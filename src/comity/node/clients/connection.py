"""One client connection, and the commands of it that are carried out together.

Commands of a connection are answered in the order they came. To keep that cheap, all that are unanswered
belong to one keyspace, and are all writes on their way through its log, or all reads. A command that does not
fit waits in the queue until they are answered.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Protocol

import msgspec

from comity.formats.resp import RequestParser
from comity.node.clients.command_info import HERE, CommandInfo
from comity.node.runtime.spans import ActiveSpan, SpanContext
from comity.replica import CAUSAL, EVENTUAL, LINEARIZABLE, SEQUENTIAL, SESSION
from comity.security.rights import Rights

IDLE = HERE

LEVELS = (LINEARIZABLE, SEQUENTIAL, CAUSAL, SESSION, EVENTUAL)

APPLIED = "applied"
"""The level of reads behind a write that is applied here: whatever is applied will do."""

NOBODY = -1
"""The keyspace of commands that no others may join."""
NO_MORE = -2
"""The keyspace of what stands behind a relayed command that belongs elsewhere: it goes there with it."""


class Executor(Protocol):
    """A keyspace, or a part of this node, that carries out commands."""

    def take(self, run: CommandGroup) -> None:
        """Carry out a run of commands, and answer its connection."""


class Session(Protocol):
    """A replica that serves its keyspace no more, and still answers what it was asked before."""

    def advance_session(self, connection: Connection) -> None:
        """Let the connection's session have seen everything that is applied here."""


class Tracking(msgspec.Struct, eq=False):
    """What a client wants to be told."""

    number: int
    """Of its connection."""
    redirect: int = 0
    """The number of the connection that is told instead, 0 for its own."""
    prefixes: tuple[bytes, ...] = ()
    """It is told of every key that begins so, whether it has read that or not."""
    only: str = ""
    """`optin`: only what it reads behind CLIENT CACHING YES; `optout`: all but what it reads behind NO."""
    noloop: bool = False
    """Whether it is told nothing of what it has changed itself."""
    said: bool | None = None
    """What it has said with CLIENT CACHING of the next command."""
    reading: set[bytes] = set()
    """What its script has read, until that is answered."""
    broken: bool = False
    """Whether the connection that is to be told is gone."""


class Connection(msgspec.Struct, eq=False):
    """The state of one client, between its bytes and the keyspaces."""

    number: int
    address: str
    parser: RequestParser
    connected_ns: int
    last_ns: int = 0
    """When it last sent something."""
    partial_bytes: int = 0
    """Bytes of a request that has not come whole."""
    queue: deque[list[bytes]] = msgspec.field(default_factory=deque)
    """Commands that nobody has taken yet."""
    queue_bytes: int = 0
    mode: int = IDLE
    served: int = NOBODY
    """The number of the keyspace that all unanswered commands belong to."""
    outstanding: int = 0
    """How many commands are unanswered."""
    output: list[bytes] = []
    """Answers that leave with this turn."""
    touched: bool = False
    """Whether there is something for this client in this turn."""
    deferred: bool = False
    """Whether it goes on in the next turn only."""
    protocol: int = 2
    rights: Rights | None = None
    """What it may do as the user that it has logged in as, None before that."""
    certified: bytes = b""
    """The user that its certificate names."""
    restricted: bool = False
    """Whether each of its commands has to be looked at for that, see `access`."""
    clustered: bool = False
    """Whether it has come to the cluster port, where each node takes commands for its own slots."""
    reads_replicas: bool = False
    """Whether it wants to read there what others own, see READONLY."""
    level: str = ""
    """The consistency it asks for, "" for what the keyspace promises."""
    read_quorum: int = 0
    write_quorum: int = 0
    name: bytes = b""
    library: dict[bytes, bytes] = {}
    queued: list[tuple[CommandInfo, list[bytes]]] | None = None
    """The commands since MULTI, None outside a transaction."""
    queued_bytes: int = 0
    """Bytes of these commands, and of watched keys."""
    queued_error: bool = False
    watches: dict[tuple[int, bytes], tuple[int, int]] = {}
    closing: bool = False
    closed: bool = False
    paused: bool = False
    paced: bool = False
    """Whether it is paused for it has asked too fast."""
    writable: bool = True
    refused: bytes | None = None
    """The last answer, to a request that cannot be read on."""
    tokens: dict[int, bytes] = {}
    """Tokens that say how much its session has seen, by the number of the keyspace."""
    leaving: Session | None = None
    """Others serve the keyspace already whose replica here still answers it."""
    reading: CommandGroup | None = None
    """Reads for which no round has begun: more may join them."""
    covered: int = 0
    """Reads at the head of the queue that the state here is new enough for once nothing is unanswered."""
    given: list[list[bytes]] = []
    """Commands in the queue that another node may have carried out."""
    returned: int = 0
    """How many commands at the head of the queue have come back, and belong before whatever else does."""
    in_turn: bool = False
    """Whether its reads go to one group after the other, for their answers are long."""
    part: bool = False
    """Whether it carries out a part of a client's command, which was looked at as a whole."""
    looked: bool = False
    """Whether its command was refused by what this node knew of keyspaces, and is tried again now that it has
    looked."""
    importing: bool = False
    """Whether it brings a group keys that are to be there, see `comity.node.control.migration.worker`."""
    whole: list[bytes] | None = None
    """The command of which a part is under way: nothing joins it, and all of it is put back."""
    relayed: int = NOBODY
    """The key under which a replica here serves another node's client; nobody else may."""
    listens: dict[tuple[str, bytes], dict[bytes, dict[int, Connection]]] = {}
    """The channels that it listens to, each with where its listeners are kept. The first is `p` for patterns,
    `s` for sharded channels."""
    partings: set[Callable[[Connection], None]] = set()
    """Called when it is gone."""
    tracking: Tracking | None = None
    """What it wants to be told of the keys that it has read, see `caches`."""
    silent: int = 0
    """So many of its next answers it does not want."""
    behind: list[bytes] = []
    """Messages that it has caused itself: they come behind its next answer."""
    command: str = ""
    """What it has sent last, of what was carried out."""
    received_bytes: int = 0
    sent_bytes: int = 0
    commands: int = 0
    """Since it has connected."""
    trace: ActiveSpan | None = None
    """Of the command that is traced now."""
    wanted: SpanContext | None = None
    """As a part of what its next command is to be traced."""
    answered: Callable[[], None] | None = None
    """Called, where the answers are not for a socket, in each turn that has some."""

    def begin(self, mode: int, served: int, count: int = 1) -> None:
        """So many more commands are under way."""
        self.mode = mode
        self.served = served
        self.outstanding += count

    def end(self) -> None:
        """It has all its answers. `answered` may hold it in turn: only the collector could free the two."""
        self.closed, self.answered = True, None

    def returned_by_others(self, commands: list[list[bytes]]) -> None:
        """More than one node was given these, the last of which has done nothing. What has left the queue is
        forgotten."""
        queued = {id(args) for args in self.queue} if self.given else ()
        self.given = [*(args for args in self.given if id(args) in queued), *commands]

    def was_given(self, args: list[bytes]) -> bool:
        """Whether another node may have carried out this very command."""
        return any(args is each for each in self.given)

    def forget(self) -> None:
        """Let go of everything it has sent that is not begun."""
        self.queue.clear()
        if self.relayed == NOBODY:
            self.parser = RequestParser()
        self.partial_bytes = 0
        self.forget_transaction()

    def forget_transaction(self) -> None:
        """Leave MULTI and forget what was watched."""
        self.queued = None
        self.queued_bytes = 0
        self.queued_error = False
        self.watches.clear()

    def forget_watches(self) -> None:
        """Watch no key any more."""
        self.queued_bytes -= sum(len(key) for _, key in self.watches)
        self.watches.clear()

    def arrived(self) -> None:
        """The last answer came from a replica that serves no more: its session has seen that state."""
        if self.leaving is not None:
            self.leaving.advance_session(self)
            self.leaving = None

    @property
    def held_bytes(self) -> int:
        """Bytes that nobody has begun with: half a request, a transaction, commands behind others."""
        return self.partial_bytes + self.queued_bytes + (self.queue_bytes if self.queue else 0)


class CommandGroup(msgspec.Struct, eq=False):
    """Successive commands of one connection that are carried out together."""

    connection: Connection
    served: Executor
    route: CommandInfo
    """The route of the first command."""
    mode: int
    level: str
    commands: list[list[bytes]]
    arrived_ns: int
    size: int = 0
    """About how many bytes the commands have."""
    count: int = 1
    """How many commands they are."""
    finish: Callable[[list[bytes]], list[bytes] | None] | None = None
    """Given the answers, returns those for the connection; None where no client waits for any."""
    done: bool = False
    """Whether it was answered already, for its deadline has passed: a later answer is dropped."""
    looked: list[tuple[CommandInfo, list[bytes], list[bytes]]] = []
    """(route, arguments, keys) of each command, where the keyspace looks at each before it joins."""
    makes: int = 0
    """About how many bytes these make, of values and answers."""
    behind: bool = False
    """Whether it came behind the one that is traced."""

    @property
    def trace(self) -> ActiveSpan | None:
        """Of what it is a part, where that is traced."""
        return None if self.behind else self.connection.trace


class _NoExecutor:
    def take(self, run: CommandGroup) -> None:
        raise AssertionError("a command group that only awaits its reply was dispatched")


NO_EXECUTOR: Executor = _NoExecutor()
"""The executor of a `CommandGroup` that is never dispatched and only carries a delayed reply."""
