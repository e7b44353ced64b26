"""Reads the text files that people write, however their editor or shell saved them.

Every reader of such a file goes through this package, so that all accept the same encodings and line
endings, and all have limits of size and nesting. docs/reference/limits.md states them for users.
"""

from comity.text_input.decoding import UnreadableText, utf8_stream
from comity.text_input.files import (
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
from comity.text_input.nesting import MAX_DEPTH, TOO_DEEP, is_json_too_deep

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
