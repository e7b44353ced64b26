"""Differential test: random commands get byte-identical replies from redis-server and comity's state machine.

Skipped unless redis-server 7 is installed. TTL replies may differ by two seconds, and unordered replies are
compared after sorting.
"""

import random
from collections.abc import Iterator

import pytest
from tests.support.reference_server import ComityMachine, Redis, running, server_program
from tests.support.replies import parse_reply
from tests.support.tiers import soak_except

from comity.store.command_table import TABLE
from comity.store.commands.transactions import encode_exec
from comity.store.introspection.command_info import command as command_reply


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    server = server_program()
    assert server is not None
    yield from running(server)


pytestmark = [
    pytest.mark.skipif(server_program() is None, reason="redis-server 7 is not installed"),
    pytest.mark.no_processes,
]


KEYS = [b"a", b"b", b"c", b"key:1", b"key:2", b"\x00\xff bin\r\n", b"", b"[x]*?\\"]
NUMBERS = [
    b"0", b"1", b"-1", b"10", b"9223372036854775807", b"-9223372036854775808", b"9223372036854775808",
    b"+1", b"01", b" 1", b"1 ", b"", b"-0", b"1_0", b"0x10", b"99999999999999999999999", b"abc", b"3.5",
    b"9223372036854775", b"100", b"5",
]  # fmt: skip
FLOATS = [
    b"0", b"1.5", b"-1.5", b"0.1", b"1e3", b"1E-5", b"inf", b"-inf", b"nan", b"1e400", b"1e4931", b"1e4932",
    b"1e5000", b".5", b"5.", b".", b"", b" 1", b"1 ", b"0x1p3", b"0x.8", b"1e-4940", b"1e-6000", b"-0", b"1e",
    b"3.141592653589793238462643383279", b"123456789012345678901234567890", b"1e18", b"0.00000000000000001",
    b"9007199254740993", b"18446744073709551615", b"18446744073709551617", b"Infinity", b"1d", b"+7",
    b"0.3333333333333333333333333", b"1e4931", b"-1e4931",
]  # fmt: skip
VALUES = [b"", b"x", b"hello world", b"\x00\x01\xff", b"v" * 300, *NUMBERS, *FLOATS]
PATTERNS = [
    b"*", b"a", b"?", b"key:*", b"*:1", b"k[a-f]y:?", b"[^a]", b"[]", b"[^]", b"[a", b"\\*", b"\\[x\\]*", b"",
    b"[z-a]", b"*[12]", b"**", b"*e*:*", b"[a-]", b"[\\]]", b"\\", b"key:[^2]", b"[[]x]*", b"?\xff*",
]  # fmt: skip
# A time to live that ends during the test would make the comparison a race.
LONG_TTLS = [number for number in NUMBERS if number not in (b"1", b"10", b"100", b"5")]
FUTURE_S = [b"4000000000", b"5000000000", b"100000"]
PAST_S = [b"1", b"1000000000"]


class Generator:
    """A generator of random commands, mostly valid and sometimes malformed."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)

    def pick(self, choices: list[bytes]) -> bytes:
        return self.random.choice(choices)

    def key(self) -> bytes:
        return self.pick(KEYS)

    def spelled(self, word: bytes) -> bytes:
        return self.random.choice([word, word, word.lower(), word.capitalize()])

    def set_options(self) -> list[bytes]:
        words: list[bytes] = []
        for _ in range(self.random.choice([0, 1, 1, 1, 2, 2, 3])):
            word = self.pick(
                [b"NX", b"XX", b"GET", b"KEEPTTL", b"EX", b"PX", b"EXAT", b"PXAT", b"PERSIST", b"FOO"]
            )
            words.append(self.spelled(word))
            if word in (b"EX", b"PX") and self.random.random() < 0.9:
                words.append(self.pick(LONG_TTLS) if self.random.random() < 0.4 else b"100000")
            if word in (b"EXAT", b"PXAT") and self.random.random() < 0.9:
                words.append(self.pick([*NUMBERS, *FUTURE_S, *PAST_S]))
        return words

    def far(self) -> bytes:
        return self.pick([b"100000", b"200000", *LONG_TTLS])

    def command(self) -> list[bytes]:
        name = self.pick(COMMANDS)
        args = [self.spelled(name), *self.arguments(name)]
        if self.random.random() < 0.03:
            args = args[:-1] if self.random.random() < 0.5 and len(args) > 1 else [*args, b"extra"]
        return args

    def arguments(self, name: bytes) -> list[bytes]:
        key, value = self.key(), self.pick(VALUES)
        some = [self.key() for _ in range(self.random.randint(1, 4))]
        if name in (b"SETNX", b"GETSET", b"APPEND"):
            return [key, value]
        if name == b"SET":
            return [key, value, *self.set_options()]
        if name == b"GETEX":
            return [key, *self.set_options()]
        if name in (b"SETEX", b"PSETEX"):
            return [
                key,
                self.far() if name == b"SETEX" else self.pick([b"100000000", b"0", b"-5", b"x"]),
                value,
            ]
        if name in (b"MGET", b"DEL", b"UNLINK", b"EXISTS", b"TOUCH"):
            return some
        if name in (b"MSET", b"MSETNX"):
            return [part for each in some for part in (each, self.pick(VALUES))]
        if name in (b"GETRANGE", b"SUBSTR"):
            return [key, self.pick([*NUMBERS, b"-3", b"2", b"-100"]), self.pick([*NUMBERS, b"-2", b"4"])]
        if name == b"SETRANGE":
            offset = self.pick(
                [b"0", b"1", b"3", b"20", b"-1", b"536870911", b"536870912", b"x", b"9223372036854775807"]
            )
            return (
                [key, offset, self.pick([b"", b"yy", b"\x00"])]
                if offset != b"536870911"
                else [key, offset, b"ab"]
            )
        if name in (b"INCRBY", b"DECRBY"):
            return [key, self.pick(NUMBERS)]
        if name == b"INCRBYFLOAT":
            return [key, self.pick(FLOATS)]
        if name in (b"RENAME", b"RENAMENX"):
            return [key, self.key()]
        if name == b"COPY":
            options = self.pick(
                [b"", b"", b"REPLACE", b"DB 0", b"DB 0 REPLACE", b"DB", b"DB x", b"DB -1", b"FOO"]
            )
            return [key, self.key(), *options.split()]
        if name == b"KEYS":
            return [self.pick(PATTERNS)]
        if name in (b"EXPIRE", b"PEXPIRE", b"EXPIREAT", b"PEXPIREAT"):
            options = self.pick(
                [b"", b"", b"NX", b"XX", b"GT", b"lt", b"NX XX", b"GT LT", b"XX GT", b"NX NX", b"BAD"]
            )
            return [key, self.expiry_argument(name), *options.split()]
        if name == b"FLUSHALL":
            return self.pick([b"", b"ASYNC", b"sync", b"BAD", b"SYNC SYNC"]).split()
        if name == b"NOSUCH":
            return [value, *some]
        return [key] if TABLE[name].first_key else []

    def expiry_argument(self, name: bytes) -> bytes:
        if name == b"EXPIRE":
            return self.far()
        if name == b"PEXPIRE":
            return self.pick([b"100000000", b"200000000", b"-1", b"0", b"x", b"9223372036854775807"])
        if name == b"EXPIREAT":
            return self.pick([*NUMBERS, *FUTURE_S])
        return self.pick([*NUMBERS, b"4000000000000", b"5000000000000"])


COMMANDS = (
    b"GET SET SET SET SET SETNX SETEX PSETEX GETSET GETDEL GETEX MGET MSET MSETNX APPEND STRLEN "
    b"GETRANGE SUBSTR SETRANGE INCR DECR INCRBY DECRBY INCRBYFLOAT INCRBYFLOAT DEL UNLINK EXISTS TYPE "
    b"TOUCH RENAME RENAMENX COPY KEYS EXPIRE PEXPIRE EXPIREAT PEXPIREAT TTL PTTL EXPIRETIME "
    b"PEXPIRETIME PERSIST DBSIZE FLUSHALL NOSUCH"
).split()

UNIT_MS = {b"TTL": 1000, b"EXPIRETIME": 1000, b"PTTL": 1, b"PEXPIRETIME": 1}


def same(args: list[bytes], theirs: bytes, ours: bytes) -> bool:
    name = args[0].upper()
    if theirs == ours:
        return True
    if name in UNIT_MS and theirs[:1] == ours[:1] == b":":
        return min(int(theirs[1:]), int(ours[1:])) > 0 and (
            abs(int(theirs[1:]) - int(ours[1:])) * UNIT_MS[name] <= 2000
        )
    if name == b"KEYS" and theirs[:1] == ours[:1] == b"*":
        return sorted(parse_reply(theirs)) == sorted(parse_reply(ours))
    return False


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("seed", soak_except(range(12), 0, 1, 2))
def test_random_commands_get_the_same_replies(port: int, protocol: int, seed: int) -> None:
    theirs, ours = Redis(port, protocol), ComityMachine(protocol)
    theirs.run([[b"FLUSHALL"]])
    generator = Generator(seed)
    history: list[list[bytes]] = []
    for _ in range(40):
        commands: list[list[bytes]] = []
        for _ in range(25):
            command = generator.command()
            if command[0].upper() == b"DBSIZE":
                # Redis counts expired keys until they are accessed, so access them first.
                commands.append([b"EXISTS", *KEYS])
            commands.append(command)
        history += commands
        for command, left, right in zip(commands, theirs.run(commands), ours.run(commands), strict=True):
            assert same(command, left, right), f"{command}: redis {left!r}, ours {right!r}"
    everything = [[name, key] for key in KEYS for name in (b"GET", b"TTL", b"TYPE")]
    for command, left, right in zip(everything, theirs.run(everything), ours.run(everything), strict=True):
        assert same(command, left, right), f"at the end, {command}: redis {left!r}, ours {right!r}"


@pytest.mark.parametrize("protocol", [2, 3])
def test_transactions_get_the_same_replies(port: int, protocol: int) -> None:
    theirs, ours, other = Redis(port, protocol), ComityMachine(protocol), Redis(port, protocol)
    theirs.run([[b"FLUSHALL"]])
    generator = Generator(99)
    for _ in range(60):
        watched = generator.key()
        theirs.run([[b"WATCH", watched]])
        watches = [(watched, *ours.machine.versions([watched])[0])]
        between = [generator.command() for _ in range(generator.random.choice([0, 0, 1, 2]))]
        if between:
            other.run(between)
            ours.run(between)
        commands = [generator.command() for _ in range(5)]
        # The node rejects the same commands at queue time as Redis, so they never reach the state machine.
        commands = [
            args
            for args in commands
            if args[0].upper() in TABLE
            and (TABLE[args[0].upper()].arity == len(args) or -len(args) <= TABLE[args[0].upper()].arity < 0)
            and args[0].upper() not in (*UNIT_MS, b"KEYS", b"DBSIZE")
        ]
        left = theirs.run([[b"MULTI"], *commands, [b"EXEC"]])[-1]
        (right,) = ours.run([encode_exec(watches, commands)])
        if left != right:
            # A spurious abort is allowed only for a missing key, where deleting another key can cause it.
            assert right in (b"*-1\r\n", b"_\r\n"), f"{watched!r} {between} {commands}: {left!r} {right!r}"
            assert watches[0][1] == 0, f"{watched!r} {between} {commands}: {left!r} {right!r}"
            ours.run(commands)


def test_scan_returns_same_keys_and_errors_as_redis(port: int) -> None:
    theirs, ours = Redis(port, 2), ComityMachine(2)
    theirs.run([[b"FLUSHALL"]])
    keys = [[b"SET", b"k%d" % number, b"v"] for number in range(500)]
    theirs.run(keys)
    ours.run(keys)
    for options in ([], [b"MATCH", b"k*7"], [b"COUNT", b"33"], [b"TYPE", b"string"], [b"TYPE", b"hash"]):
        found = []
        for side in (theirs, ours):
            cursor, seen = b"0", set()
            while True:
                cursor, some = parse_reply(side.run([[b"SCAN", cursor, *options]])[0])
                seen |= set(some)
                if cursor == b"0":
                    break
            found.append(seen)
        assert found[0] == found[1]
    wrong = [
        [b"SCAN", *words.split()]
        for words in (
            b"x",
            b"0 COUNT 0",
            b"0 COUNT x",
            b"0 MATCH",
            b"0 FOO 1",
            b"18446744073709551616",
            b"0x1",
            b"",
        )
    ]
    wrong += [[b"SCAN"], [b"SCAN", b"1 "]]
    assert ours.run(wrong) == theirs.run(wrong)


KNOWN_DIFFERENCES = (
    b"OBJECT MEMORY XGROUP XINFO "  # In Redis, the subcommands declare the keys.
    b"XREAD XREADGROUP "  # Redis flags these as blocking.
    b"SORT SORT_RO GEORADIUS GEORADIUSBYMEMBER "  # In Redis, options may name keys at any position.
    b"ROLE LASTSAVE "  # In the @admin category, but without the admin flag.
    b"SAVE BGSAVE BGREWRITEAOF "  # comity never serves clients while loading.
    b"SYNC PSYNC REPLICAOF SLAVEOF "  # The same.
    b"SWAPDB "  # comity does not allow it in scripts.
    b"CLUSTER "  # In Redis, only the subcommands have flags.
    b"SSUBSCRIBE SUNSUBSCRIBE SPUBLISH "  # comity does not treat a channel as a key.
    b"ZRANK ZREVRANK SINTERSTORE "  # Changed in later Redis versions.
    b"LCS"  # Redis has one key spec for both keys.
).split()
NOT_IN_REDIS = (b"COMITY.", b"KEYSPACE", b"SENTINEL", b"BF.", b"JSON.", b"FT.", b"REV.")
"""Prefixes of commands that redis-server lacks. Only sentinels have SENTINEL, and modules the rest."""
COMPARED_COMMANDS = [
    name for name in TABLE if not name.startswith(NOT_IN_REDIS) and name not in KNOWN_DIFFERENCES
]


@pytest.mark.parametrize("protocol", [2, 3])
def test_command_info_matches_redis(port: int, protocol: int) -> None:
    theirs = Redis(port, protocol)
    for name in COMPARED_COMMANDS:
        (left,) = parse_reply(theirs.run([[b"COMMAND", b"INFO", name]])[0])
        if not left:
            assert TABLE[name].since >= "7.2", name
            continue
        (right,) = parse_reply(command_reply([b"COMMAND", b"INFO", name], protocol))
        assert comparable(left) == comparable(right), name


def comparable(info: object) -> list[object]:
    assert isinstance(info, list)
    name, arity, flags, first, last, step, categories, tips, specs, _ = info
    if b"blocking" in flags:  # Scripts may call blocking commands since Redis 7.2.
        flags = set(flags) - {b"noscript"}
    return [name, arity, sorted(map(str, flags)), first, last, step, sorted(map(str, categories)),
            sorted(tips), [access(spec) for spec in specs]]  # fmt: skip


def access(spec: object) -> list[str]:
    if isinstance(spec, dict):
        return sorted(map(str, spec[b"flags"]))
    assert isinstance(spec, list)
    return sorted(map(str, spec[spec.index(b"flags") + 1]))


@pytest.mark.parametrize(
    "args",
    [
        [b"COMMAND", b"GETKEYS", b"MSET", b"a", b"1", b"b", b"2"],
        [b"COMMAND", b"GETKEYS", b"copy", b"a", b"b", b"REPLACE"],
        [b"COMMAND", b"GETKEYS", b"PING", b"x"],
        [b"COMMAND", b"GETKEYS", b"NOSUCH", b"x"],
        [b"COMMAND", b"GETKEYS", b"GET", b"a", b"b"],
        [b"COMMAND", b"GETKEYS"],
        [b"COMMAND", b"GETKEYSANDFLAGS", b"RENAME", b"a", b"b"],
        [b"COMMAND", b"COUNT", b"x"],
        [b"COMMAND", b"NOPE"],
        [b"command", b"nope\r\nx"],
        [b"COMMAND", b"INFO", b"nosuch"],
        [b"COMMAND", b"DOCS", b"nosuch"],
        [b"COMMAND", b"LIST", b"FILTERBY", b"PATTERN", b"getra*"],
        [b"COMMAND", b"LIST", b"FILTERBY", b"BAD", b"x"],
        [b"COMMAND", b"LIST", b"x"],
    ],
)
@pytest.mark.parametrize("protocol", [2, 3])
def test_command_subcommands_match_redis(port: int, protocol: int, args: list[bytes]) -> None:
    assert command_reply(args, protocol) == Redis(port, protocol).run([args])[0]
