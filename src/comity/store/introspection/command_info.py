"""Replies to COMMAND and its subcommands, generated from the command table."""

from functools import cache

from comity.formats.resp import array, bulk, integer, mapping, members, null, simple
from comity.store.command import Command
from comity.store.command_table import (
    TABLE,
    arity_fits,
    find,
    find_subcommand,
    keys_of,
    unknown_subcommand,
    wrong_arity,
)
from comity.store.compat.glob import matcher
from comity.store.compat.replies import error
from comity.store.errors import CommandError
from comity.store.introspection.categories import categories_of
from comity.store.introspection.syntax import Argument, parse

_FLAGS = (
    "write",
    "readonly",
    "denyoom",
    "admin",
    "pubsub",
    "movablekeys",
    "noscript",
    "blocking",
    "skip_monitor",
    "no_mandatory_keys",
    "loading",
    "stale",
    "skip_slowlog",
    "fast",
    "no_auth",
    "allow_busy",
)
"""The command flags, in the order in which Redis lists them."""

MAX_NAMES = 1000
"""The maximum number of command names that COMMAND INFO or COMMAND DOCS accepts."""

_NO_KEYS = b"ERR The command has no key arguments"

HELP = (
    "COMMAND (no subcommand)",
    "    Describe all commands.",
    "COUNT",
    "    Count the commands.",
    "LIST",
    "    List the names of the commands.",
    "INFO [<command-name> ...]",
    "    Return the arity, flags and key positions of commands.",
    "DOCS [<command-name> ...]",
    "    Return the documentation of commands.",
    "GETKEYS <full-command>",
    "    Return the keys that a command accesses.",
    "GETKEYSANDFLAGS <full-command>",
    "    Return the keys that a command accesses, with their access flags.",
    "HELP",
    "    Print this help.",
)


def command(args: list[bytes], protocol: int) -> bytes:
    """COMMAND: return the reply to `args` in RESP version `protocol`."""
    if len(args) == 1:
        return array([_info(entry, protocol) for entry in _public_commands()])
    container = TABLE[b"COMMAND"]
    sub = find_subcommand(container, args[1])
    if sub is None:
        return unknown_subcommand(container, args[1])
    if not arity_fits(sub, len(args)):
        return wrong_arity(sub)
    try:
        return _SUBCOMMAND_HANDLERS[sub.name](args, protocol)
    except CommandError as failure:
        return error(failure.text)


def _public_commands() -> list[Command]:
    return [entry for entry in TABLE.values() if "internal" not in entry.flags]


def _find_public_command(name: bytes) -> Command | None:
    container, bar, sub = name.partition(b"|")
    entry = find(container)
    if entry is None or "internal" in entry.flags:
        return None
    return find_subcommand(entry, sub) if bar else entry


def _requested_names(args: list[bytes]) -> list[bytes]:
    """Return the command names after the subcommand. Raise `CommandError` for more than `MAX_NAMES`, because
    each yields a reply about 100 times its length.
    """
    if len(args) > 2 + MAX_NAMES:
        raise CommandError(b"ERR %b accepts at most %d names" % (b" ".join(args[:2]).upper(), MAX_NAMES))
    return args[2:]


def _count_reply(args: list[bytes], protocol: int) -> bytes:
    return integer(len(_public_commands()))


def _list_reply(args: list[bytes], protocol: int) -> bytes:
    names = [
        name
        for entry in _public_commands()
        for name in (entry.name.lower(), *(sub.name.lower() for sub in entry.subcommands))
    ]
    if len(args) == 2:
        return members([bulk(name) for name in names], protocol)
    kind = args[3].upper() if len(args) == 5 and args[2].upper() == b"FILTERBY" else b""
    if kind == b"MODULE":
        names = []
    elif kind == b"ACLCAT":
        wanted = args[4].decode("latin-1").lower()
        names = [name for name in names if wanted in _categories_of(name)]
    elif kind == b"PATTERN":
        matches = matcher(args[4].lower())
        names = [name for name in names if matches(name)]
    else:
        return error(b"ERR syntax error")
    return array([bulk(name) for name in names])


def _categories_of(name: bytes) -> list[str]:
    entry = _find_public_command(name)
    return [] if entry is None else categories_of(entry)


def _info_reply(args: list[bytes], protocol: int) -> bytes:
    if len(args) == 2:
        return array([_info(entry, protocol) for entry in _public_commands()])
    entries = [_find_public_command(name) for name in _requested_names(args)]
    missing = null(protocol)
    return array([missing if entry is None else _info(entry, protocol) for entry in entries])


@cache
def _info(entry: Command, protocol: int) -> bytes:
    flags = [flag for flag in _FLAGS if flag in entry.flags]
    return array(
        [
            bulk(entry.name.lower()),
            integer(entry.arity),
            members([simple(flag) for flag in flags], protocol),
            *(integer(place) for place in _key_positions(entry)),
            members([simple(f"@{category}") for category in categories_of(entry)], protocol),
            members([bulk(tip.encode()) for tip in entry.tips], protocol),
            members(_key_specs(entry, protocol), protocol),
            array([_info(sub, protocol) for sub in entry.subcommands]),
        ]
    )


def _key_positions(entry: Command) -> tuple[int, int, int]:
    """Return (first key, last key, step) for the keys of a command that are at fixed positions."""
    if not entry.numkeys_at:
        return entry.first_key, entry.last_key, entry.step
    return (entry.first_key, entry.first_key, 1) if entry.first_key < entry.numkeys_at else (0, 0, 0)


def _key_specs(entry: Command, protocol: int) -> list[bytes]:
    specs = []
    apart = len(entry.key_access) > 1
    for position, access in enumerate(entry.key_access):
        last = min(0, entry.last_key)
        search = [
            (bulk(b"type"), bulk(b"index")),
            (
                bulk(b"spec"),
                mapping([(bulk(b"index"), integer(entry.first_key + position * apart))], protocol),
            ),
        ]
        find_keys = [
            (bulk(b"type"), bulk(b"range")),
            (
                bulk(b"spec"),
                mapping(
                    [
                        (bulk(b"lastkey"), integer(last)),
                        (bulk(b"keystep"), integer(entry.step)),
                        (bulk(b"limit"), integer(0)),
                    ],
                    protocol,
                ),
            ),
        ]
        specs.append(
            mapping(
                [
                    (bulk(b"flags"), members([simple(word) for word in access.split()], protocol)),
                    (bulk(b"begin_search"), mapping(search, protocol)),
                    (bulk(b"find_keys"), mapping(find_keys, protocol)),
                ],
                protocol,
            )
        )
    return specs


def _docs_reply(args: list[bytes], protocol: int) -> bytes:
    if len(args) == 2:
        entries = _public_commands()
    else:
        entries = [
            entry for name in _requested_names(args) if (entry := _find_public_command(name)) is not None
        ]
    return mapping([(bulk(entry.name.lower()), _docs(entry, protocol)) for entry in entries], protocol)


@cache
def _docs(entry: Command, protocol: int) -> bytes:
    pairs = [
        (bulk(b"summary"), bulk(entry.summary.encode())),
        (bulk(b"since"), bulk(entry.since.encode())),
        (bulk(b"group"), bulk(entry.group.encode())),
        (bulk(b"complexity"), bulk(entry.complexity.encode())),
    ]
    arguments = parse(entry.syntax)
    if arguments:
        pairs.append((bulk(b"arguments"), array([_argument(each, protocol) for each in arguments])))
    if entry.subcommands:
        subs = [(bulk(sub.name.lower()), _docs(sub, protocol)) for sub in entry.subcommands]
        pairs.append((bulk(b"subcommands"), mapping(subs, protocol)))
    return mapping(pairs, protocol)


def _argument(argument: Argument, protocol: int) -> bytes:
    pairs = [
        (bulk(b"name"), bulk(argument.name.encode())),
        (bulk(b"type"), bulk(argument.kind.encode())),
    ]
    if argument.kind == "key":
        pairs.append((bulk(b"key_spec_index"), integer(argument.key_index)))
    if argument.token:
        pairs.append((bulk(b"token"), bulk(argument.token.encode())))
    if argument.flags:
        pairs.append((bulk(b"flags"), members([simple(flag) for flag in argument.flags], protocol)))
    if argument.parts:
        pairs.append((bulk(b"arguments"), array([_argument(part, protocol) for part in argument.parts])))
    return mapping(pairs, protocol)


def _command_and_keys(args: list[bytes]) -> tuple[Command, list[bytes]] | bytes:
    inner = args[2:]
    entry = find(inner[0])
    if entry is None:
        return error(b"ERR Invalid command specified")
    if not arity_fits(entry, len(inner)):
        return error(b"ERR Invalid number of arguments specified for command")
    keys = keys_of(entry, inner)
    return (entry, keys) if keys or entry.numkeys_at else error(_NO_KEYS)


def _getkeys(args: list[bytes], protocol: int) -> bytes:
    found = _command_and_keys(args)
    return found if isinstance(found, bytes) else array([bulk(key) for key in found[1]])


def _getkeysandflags(args: list[bytes], protocol: int) -> bytes:
    found = _command_and_keys(args)
    if isinstance(found, bytes):
        return found
    entry, keys = found
    access = entry.key_access
    return array(
        [
            array(
                [
                    bulk(key),
                    members(
                        [simple(word) for word in access[min(position, len(access) - 1)].split()], protocol
                    ),
                ]
            )
            for position, key in enumerate(keys)
        ]
    )


def _help(args: list[bytes], protocol: int) -> bytes:
    return array([simple(line) for line in HELP])


_SUBCOMMAND_HANDLERS = {
    b"COMMAND|COUNT": _count_reply,
    b"COMMAND|LIST": _list_reply,
    b"COMMAND|INFO": _info_reply,
    b"COMMAND|DOCS": _docs_reply,
    b"COMMAND|GETKEYS": _getkeys,
    b"COMMAND|GETKEYSANDFLAGS": _getkeysandflags,
    b"COMMAND|HELP": _help,
}
