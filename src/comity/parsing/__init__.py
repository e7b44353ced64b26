"""Parses what people write, in flags, files, the environment and commands.

`scalars` reads sizes, durations, booleans and log levels, `fields` chooses among them by a setting's name and
type, `times` reads points in time, `addresses` handles HOST:PORT, `urls` reads Redis URLs, and `paths`
finds an unexpanded `~`.

Every reader of a text file uses the functions exported here, so that all accept the same encodings and line
endings, and all have limits of size and nesting. docs/reference/limits.md states them for users.
"""

from comity.parsing.decoding import UnreadableText, utf8_stream
from comity.parsing.files import (
    MAX_CASE_BYTES,
    MAX_KEY_BYTES,
    MAX_LIST_FILE_BYTES,
    MAX_SETTINGS_BYTES,
    read_json,
    read_password,
    read_pem,
    read_text,
    read_toml,
    read_utf8,
)
from comity.parsing.nesting import MAX_DEPTH, TOO_DEEP, is_json_too_deep

__all__ = [
    "MAX_CASE_BYTES",
    "MAX_DEPTH",
    "MAX_KEY_BYTES",
    "MAX_LIST_FILE_BYTES",
    "MAX_SETTINGS_BYTES",
    "TOO_DEEP",
    "UnreadableText",
    "is_json_too_deep",
    "read_json",
    "read_password",
    "read_pem",
    "read_text",
    "read_toml",
    "read_utf8",
    "utf8_stream",
]
