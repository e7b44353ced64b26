"""Executes the commands of an AOF in a `ScratchStore`."""

import re
from collections.abc import Callable
from functools import partial

from comity.formats.errors import FormatError
from comity.formats.resp import OK, integer
from comity.ops.importer.aof.doubts import EXPIRED_FIELD, RULES, doubt_about
from comity.ops.importer.aof.expiry import with_absolute_expiry
from comity.ops.importer.aof.forms import in_standard_form, without_producer
from comity.ops.importer.aof.scratch import ScratchDatabase, ScratchStore
from comity.ops.importer.aof.streams import execute_at, release_entries
from comity.store.command import Command
from comity.store.command_table import arity_fits, find, keys_of
from comity.store.engines.layout import EXPIRES_MS
from comity.store.errors import CommandError
from comity.store.rdb.files import (
    LOST_ALIAS,
    LOST_INDEXES,
    LOST_PRODUCERS,
    SEARCH_ALIAS,
    SEARCH_INDEXES,
    ReportLoss,
)
from comity.store.scripts.libraries import decode_dump
from comity.store.scripts.lua import LONG_SCRIPT_LIMITS, Lua, Program, sha_of
from comity.store.types.data_type import Replayer, Words
from comity.store.types.registry import TYPES

SCRIPT_TIMEOUT_MS = 300_000
COMMANDS_WITHOUT_EFFECT = frozenset({b"PING", b"PUBLISH", b"SPUBLISH", b"REPLCONF", b"XCFGSET"})
"""Commands that change nothing that comity stores."""
COMMANDS_WRITING_LATER_KEYS = frozenset({b"SORT", b"GEORADIUS", b"GEORADIUSBYMEMBER", b"COPY"})
"""Commands that only read their first key, and write any later one."""
COMMANDS_IGNORING_VALUES = frozenset({b"DEL", b"UNLINK", b"MSET", b"SET"})
"""Commands whose effect does not depend on what their keys hold."""
COMMANDS_READING_BITS = frozenset({b"BITOP", b"BITFIELD", b"SETBIT", b"SETRANGE"})
"""Commands that would turn the string that stands for a rejected key into an ordinary one."""
INDEX_COMMAND = re.compile(rb"_?FT\._?(CREATE|ALTER|DROP|ALIAS|SYN|DICT).*")
"""The search modules' writes that have no key. Redis replicates them under internal names."""
UNSUPPORTED = b"-ERR the command is not supported\r\n"


class Replay:
    """Executes the commands of an AOF as if they came from one connection.

    If a command fails, the keys that it writes are marked as rejected. If none are known, the failure goes to
    `report_loss`. A failed SELECT raises `FormatError`. The keys of a result that may differ from the
    server's, and all that are computed from them, are listed in their database's `doubts`.
    """

    def __init__(
        self, store: ScratchStore, start_ms: int, report_loss: ReportLoss, *, can_reread: bool = False
    ) -> None:
        self.store, self.can_reread = store, can_reread
        self._start_ms = self._now_ms = start_ms
        """When the import started, and when the current command was logged (the start, if that is
        unknown).
        """
        self._report_loss = report_loss
        self.redis_version = 0
        """The major version of Redis that has logged the commands, if its snapshot tells."""
        self._selected_database = 0
        self._doubt = ""
        """Why the current command may have another result. A script's doubt covers all its later writes."""
        self._scripts = store.new_database()
        """The source of each script by its SHA-1. Old versions of Redis logged scripts, not their effects."""
        self._lua = Lua(lambda _level, _text: None, limits=LONG_SCRIPT_LIMITS)
        self._lua.timeout_ms = SCRIPT_TIMEOUT_MS
        self._handlers: dict[bytes, Callable[[list[bytes]], bytes]] = {
            b"SELECT": self._select,
            b"SWAPDB": self._swap_databases,
            b"FLUSHDB": self._flush,
            b"FLUSHALL": self._flush,
            b"MOVE": self._move,
            b"COPY": self._copy,
            b"FUNCTION": self._function,
            b"SCRIPT": self._script,
            b"EVAL": self._evaluate,
            b"EVALSHA": self._evaluate,
            b"TTL": self._time_to_live,
            b"PTTL": self._time_to_live,
            **{
                entry.name: partial(self._replay_by_type, entry, each.copying.replay)
                for each in TYPES
                for entry in each.commands
                if each.copying.replay and "write" in entry.flags
            },
            b"XADD": self._add_entry,
            b"XIDMPRECORD": self._record_producer,
            b"XNACK": lambda args: release_entries(
                self.store.database(self._selected_database), args, start_ms
            ),
            b"RESTORE-ASKING": lambda args: self._run([b"RESTORE", *args[1:]]),
            **dict.fromkeys(COMMANDS_WITHOUT_EFFECT, lambda _: OK),
        }
        """The commands that need other treatment than plain execution in the selected database."""

    def start_file(self) -> None:
        """Select database 0, in which each file starts."""
        self._selected_database = 0

    def execute(self, args: list[bytes], written_ms: int) -> None:
        """Execute a command that was logged at `written_ms`, or at an unknown time if that is 0."""
        self._now_ms, self._doubt = written_ms or self._start_ms, ""
        reply = self._run(args)
        if not reply.startswith(b"-"):
            return
        if found := INDEX_COMMAND.fullmatch(args[0]):
            if found[1] in (b"CREATE", b"ALTER"):
                self._report_loss(None, SEARCH_INDEXES, LOST_INDEXES)
            elif found[1] == b"ALIAS":
                self._report_loss(None, SEARCH_ALIAS + b"".join(args[1:2]), LOST_ALIAS)
            elif found[1] != b"DROP":
                self._report_loss(None, args[0][:50], "search has no synonyms or dictionaries")
            return
        reason = (b"replaying %b failed: %b" % (args[0][:50], reply[1:-2])).decode(errors="replace")
        if args[0] == b"SELECT":
            raise FormatError(reason)
        keys = self._written_keys(args)
        for key in keys:
            self.store.reject(self._selected_database, key, reason)
            if (expires_ms := self._new_expiry_ms(args)) is not None:  # The old TTL would end the rejection.
                self.store.set_expiry(self._selected_database, key, expires_ms)
        if not keys:
            self._report_loss(None, args[0][:50], reason)

    def _new_expiry_ms(self, args: list[bytes]) -> int | None:
        """Return the expiry time that a failed command gave its keys, 0 if none or unknown, or None if they
        kept theirs.
        """
        if args[0] in (b"RESTORE", b"RESTORE-ASKING") and args[2:]:
            text = with_absolute_expiry([b"RESTORE", *args[1:]], self._now_ms)[2]
            return int(text) if re.fullmatch(rb"\d{1,19}", text) else 0
        name = args[0]
        replaces = name in (*COMMANDS_IGNORING_VALUES, *COMMANDS_WRITING_LATER_KEYS, b"RENAME", b"BITOP")
        return 0 if replaces or name.endswith(b"STORE") else None

    def _written_keys(self, args: list[bytes]) -> list[bytes]:
        """Return the keys that a command writes, as far as they are known."""
        entry = find(args[0])
        if entry is None:
            # The first argument of a module's command is its key, unless that holds an ordinary value.
            cell = self.store.database(self._selected_database).cell(args[1]) if len(args) > 1 else None
            return args[1:2] if cell is None or self.store.rejection(cell) else []
        if "write" not in entry.flags or not arity_fits(entry, len(args)):
            return []
        keys = keys_of(entry, args)
        if args[0] in COMMANDS_WRITING_LATER_KEYS:
            return keys[1:]
        return keys[:1] if args[0].endswith((b"STORE", b"BITOP", b"PFMERGE")) else keys

    def _run(self, args: list[bytes]) -> bytes:
        handler = self._handlers.get(args[0])
        if handler is None:
            return self._run_in_database(args)
        try:
            return handler(args)
        except CommandError as error:
            return b"-%b\r\n" % error.text
        except ValueError, IndexError, FormatError:
            return b"-ERR invalid arguments\r\n"

    def _run_in_database(self, args: list[bytes]) -> bytes:
        entry = find(args[0])
        if (
            entry is None
            or entry.flags.isdisjoint(("write", "readonly"))
            or entry.flags & {"internal", "connection"}
        ):
            return UNSUPPORTED
        args = in_standard_form(args)
        database = self.store.database(self._selected_database)
        keys = keys_of(entry, args) if arity_fits(entry, len(args)) else []
        if args[0] in COMMANDS_READING_BITS and any(self.store.rejection(database.cell(key)) for key in keys):
            return b"-ERR it reads a key that cannot be imported\r\n"
        if keys and (self._doubt or database.doubts or args[0] in RULES):
            self._track_doubt(database, args, keys)
        if entry.group == "stream" and keys:
            return execute_at(database, args, keys[0], max(self._start_ms, self._now_ms))
        reply = database.execute(with_absolute_expiry(args, self._now_ms))
        # Such a hash can only have too many fields here, so it is gone on the server too.
        is_reduced = self._doubt == EXPIRED_FIELD and args[0] == b"HDEL" and reply != integer(0)
        if is_reduced and keys and not database.cell(keys[0]):
            del database.doubts[keys[0]]
        return reply

    def _track_doubt(self, database: ScratchDatabase, args: list[bytes], keys: list[bytes]) -> None:
        """Update the doubts about the keys that a command is going to write."""
        doubts = database.doubts
        if args[0] in (b"COPY", b"RENAMENX") and args[2] in doubts and args[1] != args[2]:
            database.execute([b"DEL", args[2]])  # A logged command has succeeded, so nothing was in its way.
        inherited = next(filter(None, map(doubts.get, _keys_read(args, keys))), "")
        self._doubt = self._doubt or inherited or self._doubt_about(args)
        for key in self._written_keys(args):
            if self._doubt and not (args[0] == b"RENAME" and key != args[2]):
                doubts[key] = self._doubt
            else:
                doubts.pop(key, None)

    def _doubt_about(self, args: list[bytes]) -> str:
        database = self.store.database(self._selected_database)
        return doubt_about(database, args, self._now_ms, self.redis_version)

    # -- databases

    def _select(self, args: list[bytes]) -> bytes:
        self._selected_database = _database_number(args[1])
        return OK

    def _swap_databases(self, args: list[bytes]) -> bytes:
        first, second = map(_database_number, args[1:])
        store = self.store
        store.databases[first], store.databases[second] = store.database(second), store.database(first)
        return OK

    def _flush(self, args: list[bytes]) -> bytes:
        for number in list(self.store.databases) if args[0] == b"FLUSHALL" else [self._selected_database]:
            self.store.flush_database(number)
        return OK

    def _move(self, args: list[bytes]) -> bytes:
        moved = self._copy_key(args[1], _database_number(args[2]), args[1], replaces=False)
        return self._run_in_database([b"DEL", args[1]]) if moved else integer(0)

    def _copy(self, args: list[bytes]) -> bytes:
        options = [word.upper() for word in args[3:]]
        number = (
            _database_number(options[options.index(b"DB") + 1])
            if b"DB" in options
            else self._selected_database
        )
        if number == self._selected_database:
            return self._run_in_database([*args[:3], *([b"REPLACE"] if b"REPLACE" in options else [])])
        self._doubt = self._doubt or self._doubt_about(args)
        return integer(int(self._copy_key(args[1], number, args[2], replaces=b"REPLACE" in options)))

    def _copy_key(self, key: bytes, number: int, new_key: bytes, *, replaces: bool) -> bool:
        """Copy a key of the selected database to the database `number`, and return whether it was copied."""
        store = self.store
        source, destination = store.database(self._selected_database), store.database(number)
        if doubt := self._doubt or source.doubts.get(key) or destination.doubts.get(new_key):
            destination.doubts[new_key] = doubt
        # A logged command has succeeded, so a doubtful key in its way did not exist on the server.
        if not source.cell(key) or (not (replaces or doubt) and destination.cell(new_key)):
            return False
        store.copy_key(self._selected_database, key, number, new_key)
        return True

    # -- functions and scripts

    def _function(self, args: list[bytes]) -> bytes:
        subcommand, libraries = args[1].upper(), self.store.libraries
        if subcommand == b"LOAD":
            self.store.load_library(args[2:][-1])
        elif subcommand == b"DELETE":
            libraries.pop(args[2], None)
        elif subcommand == b"FLUSH":
            libraries.clear()
        elif subcommand == b"RESTORE":
            codes = decode_dump(args[2])
            if args[-1].upper() == b"FLUSH":
                libraries.clear()
            for code in codes:
                self.store.load_library(code)
        else:
            return UNSUPPORTED
        return OK

    def _script(self, args: list[bytes]) -> bytes:
        if args[1].upper() == b"LOAD":
            self._scripts.execute([b"SET", sha_of(args[2]), args[2]])
        return OK

    def _evaluate(self, args: list[bytes]) -> bytes:
        sha = args[1].lower() if args[0] == b"EVALSHA" else sha_of(args[1])
        if args[0] == b"EVAL":
            self._scripts.execute([b"SETNX", sha, args[1]])
        if (source := self._scripts.machine.context.get(sha)) is None:
            return b"-NOSCRIPT the AOF does not contain the script\r\n"
        end, selected = 3 + int(args[2]), self._selected_database
        reply = self._lua.run(
            Program(sha, bytes(source)),
            args[3:end],
            args[end:],
            self._call_from_script,
            lambda _: None,
            2,
            lambda: b"",
        )
        self._selected_database = selected
        return reply

    def _call_from_script(self, args: list[bytes]) -> bytes:
        name = args[0].upper()
        return UNSUPPORTED if name in (b"EVAL", b"EVALSHA") else self._run([name, *args[1:]])

    def _time_to_live(self, args: list[bytes]) -> bytes:
        """Answer a script's TTL or PTTL as of the time at which the script was logged."""
        cell = self.store.database(self._selected_database).cell(args[1])
        if cell is None or not cell[EXPIRES_MS]:
            return integer(-2 if cell is None else -1)
        left_ms = max(cell[EXPIRES_MS] - self._now_ms, 0)
        return integer(left_ms if args[0] == b"PTTL" else (left_ms + 500) // 1000)

    # -- types that replay their own commands

    def _replay_by_type(
        self, entry: Command, replay: Callable[[Replayer, list[bytes]], bytes], args: list[bytes]
    ) -> bytes:
        return replay(self, args) if arity_fits(entry, len(args)) else self._run_in_database(args)

    def run(self, args: list[bytes]) -> bytes:
        """See `Replayer`."""
        return self._run_in_database(args)

    def expiry_ms(self, key: bytes) -> int | None:
        """See `Replayer`."""
        cell = self.store.database(self._selected_database).cell(key)
        return None if cell is None else cell[EXPIRES_MS]

    def is_rejected(self, key: bytes) -> bool:
        """See `Replayer`."""
        return bool(self.store.rejection(self.store.database(self._selected_database).cell(key)))

    def replace(self, key: bytes, expires_ms: int, command: Words) -> None:
        """See `Replayer`."""
        self.store.put_commands(self._selected_database, key, expires_ms, [command])

    def doubt(self, key: bytes, reason: str) -> None:
        """See `Replayer`."""
        self._doubt = self.store.database(self._selected_database).doubts.setdefault(key, reason)

    # -- idempotent producers

    def _add_entry(self, args: list[bytes]) -> bytes:
        """Execute XADD without its option for idempotent producers, and report the loss if it has one."""
        plain = without_producer(args)
        if plain is not args:
            self._record_producer(args)
        return self._run_in_database(plain)

    def _record_producer(self, args: list[bytes]) -> bytes:
        """Report that a stream's idempotent producers are lost, because comity does not store them."""
        self._report_loss(self._selected_database, args[1], LOST_PRODUCERS)
        return OK


def _keys_read(args: list[bytes], keys: list[bytes]) -> list[bytes]:
    """Return the keys on whose values the effect of a command depends. It replaces or deletes the others."""
    name = args[0]
    if name in COMMANDS_IGNORING_VALUES:
        is_conditional = name == b"SET" and not {b"NX", b"KEEPTTL"}.isdisjoint(map(bytes.upper, args[3:]))
        return keys if is_conditional else []
    if name == b"RENAME" or (name in COMMANDS_WRITING_LATER_KEYS and name != b"COPY"):
        return keys[:1]
    return keys[1:] if name.endswith((b"STORE", b"BITOP")) else keys


def _database_number(text: bytes) -> int:
    if not text.isdigit() or len(text) > 9:
        raise ValueError(text)
    return int(text)
