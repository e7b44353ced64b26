"""Finds and reads the files of an import: one RDB file or AOF, or those that an AOF's manifest lists."""

import gzip
import re
import zlib
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from pathlib import Path

from comity.formats.errors import FormatError
from comity.parsing.decoding import UnreadableText, to_utf8

CHUNK_BYTES = 2 << 20
MAX_MANIFEST_BYTES = 1 << 20
GZIP_MAGIC = b"\x1f\x8b"
MANIFEST_SUFFIXES = (".manifest", ".manifest.gz")
DEFAULT_AOF_DIRECTORY = "appendonlydir"

_WORD = re.compile(rb'"((?:\\.|[^"\\])*)"|(\S+)')
"""Matches a word of a manifest, either in double quotes or plain."""


def read_chunks(path: Path, advance: Callable[[int], None] = lambda _: None) -> Generator[bytes]:
    """Yield a file's content, decompressed if it is gzipped. `advance` gets the number of bytes read."""
    with path.open("rb") as stored:
        opened = gzip.GzipFile(fileobj=stored) if stored.peek(2)[:2] == GZIP_MAGIC else stored
        position = 0
        try:
            while chunk := opened.read(CHUNK_BYTES):
                advance(stored.tell() - position)
                position = stored.tell()
                yield chunk
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            raise FormatError(f"the gzip data is damaged: {error}") from None


def files_of(path: Path) -> list[Path]:
    """Return the files to read, in order. Raise `FormatError` or `OSError`.

    `path` is a data file, a manifest, or a directory with a manifest. A data file is refused if a manifest
    beside it shows that it holds only part of an AOF.
    """
    if path.is_dir():
        return _listed_files(_manifest_in(path))
    path.stat()
    if not path.is_file():
        raise FormatError("not a regular file; the import reads it twice, so save it first")
    if path.name.endswith(MANIFEST_SUFFIXES):
        return _listed_files(path)
    for manifest in _manifests(path.parent):
        listed: list[Path] = []
        with suppress(FormatError, OSError):
            listed = _listed_files(manifest)
        if path in listed and any(other != path and other.stat().st_size for other in listed):
            raise FormatError(f"this is only one part of an AOF; import {manifest} to get all of it")
    return [path]


def _manifests(directory: Path) -> list[Path]:
    found = (path for suffix in MANIFEST_SUFFIXES for path in directory.glob(f"*{suffix}"))
    return sorted(path for path in found if not path.name.startswith("temp-"))


def _manifest_in(directory: Path) -> Path:
    found = _manifests(directory) or _manifests(directory / DEFAULT_AOF_DIRECTORY)
    if not found:
        raise FormatError("the directory has no AOF manifest; name an RDB file or an AOF in it")
    if len(found) > 1:
        raise FormatError(f"name one of the AOF manifests: {', '.join(map(str, found))}")
    return found[0]


def _listed_files(manifest: Path) -> list[Path]:
    """Return a manifest's base file and incremental files, without the obsolete files of type `h`."""
    with closing(read_chunks(manifest)) as chunks:
        text = next(chunks, b"")
    if len(text) > MAX_MANIFEST_BYTES:
        raise FormatError(f"{manifest.name} is larger than {MAX_MANIFEST_BYTES:,} bytes")
    try:
        text = to_utf8(text, allow_binary=True)
    except UnreadableText as error:
        raise FormatError(f"{manifest.name}: {error}") from None
    by_type: dict[bytes, list[Path]] = {b"b": [], b"i": [], b"h": []}
    for number, line in enumerate(text.splitlines(), 1):
        if line.startswith(b"#") or not line.strip():
            continue
        words = [plain or _unescaped(quoted) for quoted, plain in _WORD.findall(line)]
        fields = dict(zip(words[::2], words[1::2], strict=False))
        name = fields.get(b"file", b"").decode("utf-8", "surrogateescape")
        if not name or "/" in name or "\0" in name or fields.get(b"type") not in by_type:
            raise FormatError(f"line {number} of {manifest.name} is not `file NAME seq NUMBER type b|i|h`")
        by_type[fields[b"type"]].append(manifest.parent / name)
    if len(by_type[b"b"]) > 1 or not by_type[b"b"] + by_type[b"i"]:
        raise FormatError(f"{manifest.name} lists no file, or several base files")
    return [_stored_file(path) for path in by_type[b"b"] + by_type[b"i"]]


def _unescaped(quoted: bytes) -> bytes:
    try:
        return quoted.decode("unicode_escape").encode("latin-1")
    except UnicodeError:
        return b""


def _stored_file(path: Path) -> Path:
    """Return the file at `path`, or else its gzipped form. Raise `FormatError` if neither exists."""
    for candidate in (path, path.with_name(path.name + ".gz")):
        if candidate.is_file():
            return candidate
    raise FormatError(f"the manifest lists {path.name}, which is missing")
