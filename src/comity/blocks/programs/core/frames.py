"""Tells this package's frames on a stack from a program's."""

import os
from pathlib import Path

_FOLDER = f"{Path(__file__).parents[1]}{os.sep}"


def is_own_file(filename: str) -> bool:
    """Return whether code with this `co_filename` belongs to the package `programs`."""
    return filename.startswith(_FOLDER)
