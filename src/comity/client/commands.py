"""What a client has to know of a command before it sends it: the server says so."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from redis.utils import str_if_bytes

from comity.client.topology import LINEARIZABLE, ClusterTopology, Keyspace, Member

HARMLESS = frozenset({"ECHO", "INFO", "PING", "TIME", "WATCH", "UNWATCH", "SCRIPT EXISTS", "SCRIPT LOAD"})
"""They may be done twice, though the server does not call them readers of data."""
WAITING = frozenset({"WAIT", "WAITAOF"})
"""They wait as long as they are told to, though the server does not call them blocking."""

Words = tuple[Any, ...]


class Facts(NamedTuple):
    """Of one command. The defaults are for a command that is not known."""

    repeatable: bool = False
    """Whether it does no harm to do it twice."""
    numbered: bool = False
    """Whether it is a write that can have a number, where its keyspace has a log."""
    data: bool = True
    """Whether it may read or write keys."""
    blocks: bool = False
    """Whether it may wait for other clients."""
    alters: bool = False
    """Whether it may change a keyspace."""
    keys: slice = slice(0)
    """Which words are its keys; none where that cannot be told by their places."""


UNKNOWN = Facts()


class Request(NamedTuple):
    """One command, and where its keys are."""

    words: Words
    facts: Facts
    keys: list[bytes]
    keyspace: Keyspace
    """That of the first key."""
    group: int | None
    """The group of all keys; None where there are several, or the keys are not known."""
    raw: bool
    """Whether the answer is never decoded."""


class Commands:
    """All that the cluster knows. level: what reads promise. encode: gives a word as it is sent."""

    def __init__(self, members: ClusterTopology, level: str, encode: Callable[[Any], Any]) -> None:
        self.members, self.level = members, level
        self.learned = False
        self._encode = encode
        self._known = dict.fromkeys(HARMLESS, Facts(repeatable=True, data=False))

    def learn(self, told: Iterable[Sequence[Any]]) -> None:
        """Take over the answer to COMMAND."""
        for name, _, flags, first, last, step, *_ in told:
            words, title = set(map(str_if_bytes, flags)), str_if_bytes(name).upper()
            self._known[title] = Facts(
                repeatable="readonly" in words or title in HARMLESS,
                numbered="write" in words and words.isdisjoint({"noscript", "blocking"}),
                data=not words.isdisjoint({"readonly", "write", "movablekeys"})
                or title in ("EXEC", "COMITY.AT"),
                blocks="blocking" in words or title in WAITING,
                alters=title == "KEYSPACE",
                keys=slice(first, last + 1 or None, step)
                if first and "movablekeys" not in words
                else slice(0),
            )
        self.learned = True

    def request(self, words: Words, raw: bool = False) -> Request:
        """Find the keys of a command, and their group."""
        facts = self._known.get(words[0])
        if facts is None:
            title = str_if_bytes(words[0])
            words = (*title.split(), *words[1:])  # redis-py gives a sub-command in the first word.
            facts = self._known.get(title.partition(" ")[0].upper(), UNKNOWN)
        members = self.members
        keys = [bytes(self._encode(key)) for key in words[facts.keys]]
        if not keys:
            return Request(words, facts, keys, members.default, None, raw)
        keyspace = members.keyspace_of(keys[0])
        group: int | None = keyspace.shards.group_of(keys[0])
        if len(keys) > 1 and any(members.keyspace_of(key).shards.group_of(key) != group for key in keys):
            group = None
        return Request(words, facts, keys, keyspace, group, raw)

    def member(self, request: Request) -> Member:
        """The node to ask first: the leader, unless any replica may answer without asking it."""
        keyspace, key = request.keyspace, request.keys[0] if request.keys else b""
        group = keyspace.shards.group_of(key) if request.group is None else request.group
        led = keyspace.logged and (self.level or keyspace.level) == LINEARIZABLE
        if request.keys and request.facts.repeatable and not led:
            return self.members.choose(key, keyspace.holders.get(group, ()))
        return self.members.leader(keyspace, group, key)
