"""Loads and verifies the stemmer, whose results replicas store. See store/search/text/README.md."""

from functools import cache
from hashlib import sha256
from importlib import import_module
from pathlib import Path  # noqa: TID251 - it reads only the code that it imports
from types import ModuleType

from comity.store.errors import StoreError

REQUIREMENT = "snowballstemmer==2.2.0"
REMEDY = f"run `pip install --force-reinstall {REQUIREMENT}` and restart the node"
FINGERPRINT = "b144c406cea03ed391ba8533b56216ebb861b92e4a4f3d47380d2daddec22f09"
"""The SHA-256 of that package's source files, in the order of their names. It is part of format 11."""


class StemmerError(StoreError):
    """The installed stemmer is missing, or may compute other stems than those of the other replicas."""

    def __init__(self, what: str) -> None:
        super().__init__(f"{what}; all nodes must stem words alike, so {REMEDY}")


@cache
def load_stemmer() -> ModuleType:
    """Import and verify all languages, or raise `StemmerError`. Later changes of the files have no effect."""
    try:
        package = import_module("snowballstemmer")
        folder = Path(package.__path__[0])
        source = b"".join(map(Path.read_bytes, sorted(folder.glob("*.py"))))
    except (ImportError, OSError, AttributeError) as error:  # A plain module has no `__path__`.
        raise StemmerError(f"the package snowballstemmer cannot be loaded ({error})") from error
    if sha256(source).hexdigest() != FINGERPRINT:
        raise StemmerError(f"the package in {folder} is not the release that comity requires")
    return package


def stemmer_problem() -> str:
    """Load the stemmer and return "", or return why that fails, with the remedy."""
    try:
        load_stemmer()
    except StemmerError as error:
        return str(error)
    return ""
