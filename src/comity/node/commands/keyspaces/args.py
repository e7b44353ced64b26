"""Parsing of the KEYSPACE command's arguments. All functions raise `KeyspaceError` on invalid input."""

from collections.abc import Mapping, Sequence

from comity.formats.keyspace_names import key_prefix
from comity.formats.phrases import DROP_SIBLINGS, SPARED_FROM, UNKNOWN_MARK
from comity.formats.versions import WITH_GUARDED_STORES
from comity.keyspaces import spared
from comity.keyspaces.catalogue import KeyspaceError

KEYWORDS = ("REPLICATION", "CONSISTENCY", "REPLICAS", "PARTITION", "SHARDS", "NODES")
"""The options of KEYSPACE CREATE and ALTER that take one case-insensitive value."""


def decode_text(data: bytes) -> str:
    """Decode an argument as UTF-8."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise KeyspaceError(f"{data!r} is not valid UTF-8") from None


def parse_name(args: Sequence[bytes]) -> str:
    """Return the keyspace name of a KEYSPACE subcommand."""
    if len(args) < 3:
        raise KeyspaceError("the keyspace name is missing; see KEYSPACE HELP")
    return decode_text(args[2])


def parse_options(
    args: Sequence[bytes], keywords: Sequence[str] = KEYWORDS
) -> tuple[dict[str, str], dict[str, str]]:
    """Parse the arguments after the keyspace name. Return two maps: the values of keywords such as REPLICAS,
    and the replication protocol's options, from OPTION and URL.
    """
    words: dict[str, str] = {}
    options: dict[str, str] = {}
    position = 3
    while position < len(args):
        word = decode_text(args[position]).upper()
        if word in ("FORCE", DROP_SIBLINGS):
            words[word] = "yes"
            position += 1
        elif word in keywords and position + 1 < len(args):
            words[word] = decode_text(args[position + 1]).lower()
            position += 2
        elif word == "URL" and position + 1 < len(args):
            options["url"] = decode_text(args[position + 1])
            position += 2
        elif word == "OPTION" and position + 2 < len(args):
            options[decode_text(args[position + 1]).lower().replace("-", "_")] = decode_text(
                args[position + 2]
            )
            position += 3
        else:
            raise KeyspaceError(f"syntax error at {word!r}; see KEYSPACE HELP")
    return words, options


def parse_mark(words: Mapping[str, str], name: str, cluster_format: int, *, is_copy: bool) -> str:
    """Return the mark with which flushes spare a new keyspace. A standby's follower creates a copy."""
    if (mark := words.get(SPARED_FROM)) is None:
        return spared.ALL if is_copy else spared.NONE
    if mark not in spared.MARKS:
        raise KeyspaceError(f"{UNKNOWN_MARK} {mark!r}; choose one of: {', '.join(spared.MARKS)}")
    if mark == spared.RESERVED and cluster_format < WITH_GUARDED_STORES:
        raise KeyspaceError(spared.NEEDS_UPGRADE)
    if mark != spared.NONE and not key_prefix(name):
        raise KeyspaceError("only a named keyspace can be spared, and not a database")
    return mark


def parse_count(text: str, word: str, limit: int = 9999) -> int:
    """Parse the value of the keyword `word` as a non-negative integer of at most four digits. The error for a
    longer one names `limit`, which the caller enforces if it is lower.
    """
    # Some characters are digits to isdigit() and not to int().
    if not (text.isascii() and text.isdigit()):
        raise KeyspaceError(f"{word} is {text!r}; it must be a number")
    if len(text) > 4:
        raise KeyspaceError(f"{word} is {text!r}; it must be a number of at most {limit}")
    return int(text)
