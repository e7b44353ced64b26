"""Lists the keys and the plain commands in a log entry or request, so that their records can be fetched."""

from collections.abc import Iterable

from comity.store.command_table import INTERNAL, TABLE, arity_fits, keys_of
from comity.store.commands.eviction import NAME as EVICT
from comity.store.commands.one_phase import COMMIT
from comity.store.commands.transactions import decode_exec
from comity.store.commands.two_phase import DECIDE, PREPARE, pending_work
from comity.store.payloads.batches import Batch
from comity.store.scripts.effects import decode_effects
from comity.store.state.context import CommandContext

MAX_NESTING = 2


class Footprint:
    """What some commands will probably access. An omission costs time, and never changes a result."""

    __slots__ = ("commands", "index", "keys", "now_ms")

    def __init__(self, index: int = 0, now_ms: int = 0) -> None:
        """The commands will run at this log index and time, if these are known."""
        self.index, self.now_ms = index, now_ms
        self.keys: list[bytes] = []
        self.commands: list[tuple[list[bytes], list[bytes]]] = []
        """The clients' commands, taken out of their transactions, each with its keys."""

    def add_batches(self, context: CommandContext, batches: Iterable[Batch]) -> None:
        """Add the content of a log entry."""
        for batch in batches:
            self.keys += batch.keys
            self.add_commands(context, batch.commands)

    def add_deletions(self, context: CommandContext, keys: list[bytes]) -> None:
        """Add keys that expire or are evicted."""
        self.keys += keys
        if context.search_indexes:
            self.commands += [([b"DEL", key], [key]) for key in keys]

    def add_commands(self, context: CommandContext, commands: Iterable[list[bytes]], depth: int = 0) -> None:
        """Add commands, which may be malformed."""
        for args in filter(None, commands):
            name = args[0].upper()
            keys: list[bytes] | None = None
            nested: list[list[bytes]] = []
            if name == b"EXEC":
                keys, nested = decode_exec(args)
            elif name == b"COMITY.EFFECTS":
                keys, nested = decode_effects(args)
            elif name in (PREPARE, DECIDE, COMMIT):
                keys, nested = pending_work(context, args)
            elif name == b"CLIENT":
                nested = [args[4:]]
            elif name == EVICT:
                self.add_deletions(context, args[1::2])
            elif (command := TABLE.get(name) or INTERNAL.get(name)) and arity_fits(command, len(args)):
                keys = keys_of(command, args)
                if keys and name not in INTERNAL and "connection" not in command.flags:
                    self.commands.append((args.copy(), keys))  # A request's own list can change.
            self.keys += keys or ()
            if nested and depth < MAX_NESTING:
                self.add_commands(context, nested, depth + 1)
