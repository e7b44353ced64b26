"""The steps of a generated client, and the commands that carry them.

A step is a tree of frozen structs that can be saved as JSON. Its words are strings with one character per
byte (Latin-1), so that a saved case is readable.
"""

from typing import Literal

import msgspec

from comity.simulator.commands import programs
from comity.simulator.commands.queries import Aggregate, CreateIndex, Search

Words = list[bytes]
"""One command as it is sent, name first."""

Via = Literal["EVAL", "EVALSHA", "FCALL", "EVAL_RO", "EVALSHA_RO", "FCALL_RO"]
"""A command that runs a script or function."""

PASSWORD = "generated"  # noqa: S105
"""The password of every restricted user."""


class Command(msgspec.Struct, frozen=True, omit_defaults=True, tag="Command"):
    """One command."""

    words: tuple[str, ...]


class Script(msgspec.Struct, frozen=True, omit_defaults=True, tag="Script"):
    """A script or function that makes `calls` and returns their replies; see `programs`."""

    calls: tuple[Command, ...]
    keys: tuple[str, ...] = ()
    """The keys that it declares."""
    via: Via = "EVAL"
    stops_at_error: bool = False
    """Whether it uses `redis.call`, and not `redis.pcall`."""


class Transaction(msgspec.Struct, frozen=True, omit_defaults=True, tag="Transaction"):
    """WATCH if there are `watched` keys, the steps `before`, MULTI, the `body`, and EXEC or DISCARD."""

    body: tuple[Step, ...]
    watched: tuple[str, ...] = ()
    before: tuple[Step, ...] = ()
    discards: bool = False


class Pipeline(msgspec.Struct, frozen=True, omit_defaults=True, tag="Pipeline"):
    """Steps that are sent together, without waiting for a reply."""

    steps: tuple[Step, ...]


class Once(msgspec.Struct, frozen=True, omit_defaults=True, tag="Once"):
    """A command, or a transaction's EXEC, inside CLIENT ONCE. A retry is a second, equal step."""

    step: Command | Transaction
    client: str
    sequence: int


class LoadFunctions(msgspec.Struct, frozen=True, omit_defaults=True, tag="LoadFunctions"):
    """FUNCTION LOAD REPLACE of the library, whose functions return `version` with their replies."""

    version: int


class SwitchProtocol(msgspec.Struct, frozen=True, omit_defaults=True, tag="SwitchProtocol"):
    """HELLO."""

    protocol: int


class SwitchUser(msgspec.Struct, frozen=True, omit_defaults=True, tag="SwitchUser"):
    """AUTH as `default` or as one of `generator.USERS`."""

    user: str


class SetMaxmemory(msgspec.Struct, frozen=True, omit_defaults=True, tag="SetMaxmemory"):
    """CONFIG SET maxmemory. 0 removes the limit."""

    limit_bytes: int


class Pause(msgspec.Struct, frozen=True, omit_defaults=True, tag="Pause"):
    """A step that sets a short TTL. The client waits for its replies, and then until the TTL has ended."""

    step: Step
    milliseconds: int


class Disconnect(msgspec.Struct, frozen=True, omit_defaults=True, tag="Disconnect"):
    """The client sends `unanswered`, closes the connection without reading, and opens a new one."""

    unanswered: Step | None = None


Step = (
    Command
    | Script
    | Transaction
    | Pipeline
    | Once
    | LoadFunctions
    | SwitchProtocol
    | SwitchUser
    | SetMaxmemory
    | Pause
    | Disconnect
    | CreateIndex
    | Search
    | Aggregate
)
"""`Pause` and `Disconnect` are never nested in another step."""


def command(*words: object) -> Command:
    """Return the command with these words."""
    return Command(tuple(map(str, words)))


def wire(step: Step) -> list[Words]:
    """Return the commands that carry a step. Each gets one reply."""
    match step:
        case Command(words):
            return [[word.encode("latin-1") for word in words]]
        case Script(calls, keys, via, stops_at_error):
            arguments = programs.arguments([call.words for call in calls], stops_at_error)
            return wire(command(via, programs.NAMES[via], len(keys), *keys, *arguments))
        case Transaction() | Once():
            return [words for commands in rounds(step) for words in commands]
        case Pipeline(steps):
            return [words for each in steps for words in wire(each)]
        case LoadFunctions(version):
            return wire(command("FUNCTION", "LOAD", "REPLACE", programs.library(version)))
        case SwitchProtocol(protocol):
            return wire(command("HELLO", protocol))
        case SwitchUser(user):
            return wire(command("AUTH", user, PASSWORD))
        case SetMaxmemory(limit_bytes):
            return wire(command("CONFIG", "SET", "maxmemory", limit_bytes))
        case Pause(inner) | Disconnect(inner):
            return wire(inner) if inner else []
        case CreateIndex() | Search() | Aggregate():
            return wire(command(*step.words()))


def rounds(step: Step) -> list[list[Words]]:
    """Return `wire(step)` in parts. A client awaits the replies to one part before it sends the next."""
    match step:
        case Transaction(body, watched, before, discards):
            first = wire(Pipeline((command("WATCH", *watched), *before) if watched else before))
            second = [[b"MULTI"], *wire(Pipeline(body)), [b"DISCARD" if discards else b"EXEC"]]
            return [first, second] if first else [second]
        case Once(inner, client, sequence):
            parts = rounds(inner)
            parts[-1][-1][:0] = wire(command("CLIENT", "ONCE", client, sequence))[0]
            return parts
        case _:
            return [wire(step)]


def without_once(words: Words) -> Words:
    """Return the command inside CLIENT ONCE, or any other command unchanged."""
    return words[4:] if words[:2] == [b"CLIENT", b"ONCE"] else words
