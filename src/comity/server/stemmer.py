"""Verifies the stemmer, whose results replicas store. See docs/decisions/043-stemming.md."""

from __future__ import annotations

from functools import cache
from hashlib import sha256
from importlib import import_module
from pathlib import Path

from comity.server.errors import StartError

REQUIREMENT = "snowballstemmer==2.1.0"
FINGERPRINT = "17cb278c3e79108f0d313d8fe4f17909b0fcff945853fd55f40ff85f9061db98"
"""The SHA-256 of that package's source files, in the order of their names. It is part of format 11."""


@cache
def load_stemmer() -> None:
    """Import and verify all languages, or raise `StartError`. Later changes of the files have no effect."""
    remedy = f"all nodes must stem words alike, so run `pip install --force-reinstall {REQUIREMENT}`"
    try:
        folder = Path(import_module("snowballstemmer").__path__[0])
        source = b"".join(map(Path.read_bytes, sorted(folder.glob("*.py"))))
    except (ImportError, OSError) as error:
        raise StartError(f"the package snowballstemmer cannot be loaded ({error})", remedy) from error
    if sha256(source).hexdigest() != FINGERPRINT:
        raise StartError(f"the package in {folder} is not the release that comity requires", remedy)
