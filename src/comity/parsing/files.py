"""Reads whole text files of limited size. Every function raises `OSError`, including `UnreadableText`."""

import codecs
import os

from comity.parsing.decoding import UnreadableText, to_utf8
from comity.parsing.nesting import TOO_DEEP, is_json_too_deep, is_toml_too_deep
from comity.parsing.paths import TILDE_PROBLEM, has_tilde

MAX_KEY_BYTES = 64 << 10
"""The size limit of a file with one key or password."""
MAX_SETTINGS_BYTES = 4 << 20
"""The size limit of a configuration, a topology or a schedule."""
MAX_LIST_FILE_BYTES = 16 << 20
"""The size limit of a PEM file, and of a list of users, charters or issued certificates."""
MAX_CASE_BYTES = 64 << 20
"""The size limit of a saved simulation case."""

FilePath = str | os.PathLike[str]


class FileTooLarge(UnreadableText):
    """A file exceeds its size limit."""


def _read_limited(path: FilePath, max_bytes: int) -> bytes:
    if has_tilde(os.fspath(path)) and not os.path.exists(path):
        raise UnreadableText(f"its path {TILDE_PROBLEM}", os.fspath(path))
    # The size is not taken from the file's metadata, because a pipe or a device has none.
    with open(path, "rb") as file:
        data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        limit = f"{max_bytes >> 20} MiB" if max_bytes >= 1 << 20 else f"{max_bytes >> 10} KiB"
        raise FileTooLarge(f"it is larger than the limit of {limit}", os.fspath(path))
    return data


def read_utf8(path: FilePath, max_bytes: int, *, allow_binary: bool = False) -> bytes:
    """Return a file's text as UTF-8 with line feeds and without a byte order mark.

    With `allow_binary`, bytes that are invalid in UTF-8 are kept.
    """
    data = _read_limited(path, max_bytes)
    try:
        return to_utf8(data, allow_binary=allow_binary)
    except UnreadableText as error:
        raise UnreadableText(str(error), os.fspath(path)) from None


def read_text(path: FilePath, max_bytes: int) -> str:
    """Return a file's text with line feeds and without a byte order mark."""
    return read_utf8(path, max_bytes).decode()


def read_password(path: FilePath) -> str:
    """Return the password in a file, without the line break that editors and `echo` add."""
    return read_text(path, MAX_KEY_BYTES).rstrip("\n")


def read_json(path: FilePath, max_bytes: int) -> bytes:
    """Return a file's text like `read_utf8`, after checking that a JSON parser can follow its nesting."""
    data = read_utf8(path, max_bytes)
    if is_json_too_deep(data):
        raise UnreadableText(TOO_DEEP, os.fspath(path))
    return data


def read_toml(path: FilePath, max_bytes: int) -> bytes:
    """Return a file's text like `read_utf8`, after checking that a TOML parser can follow its nesting."""
    data = read_utf8(path, max_bytes)
    if is_toml_too_deep(data):
        raise UnreadableText(TOO_DEEP, os.fspath(path))
    return data


def read_pem(path: FilePath) -> bytes:
    """Return the text of a PEM file. Reject UTF-16, because OpenSSL may also open the file itself."""
    data = _read_limited(path, MAX_LIST_FILE_BYTES)
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        name = os.path.basename(path)
        raise UnreadableText(f"{name} is UTF-16 text, which OpenSSL cannot read; save the file as UTF-8")
    return to_utf8(data, allow_binary=True)
