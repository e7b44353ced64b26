"""Finds a `~` that no shell has expanded, as in `--data=~/comity` or in a settings file.

Such a path is rejected. Taken literally, it names another directory in each working directory. Expanded, it
would lead away from the data that such a directory may hold, and it depends on the user of the process.
"""

import re

TILDE_PROBLEM = "begins with ~, which only a shell expands; write the home directory in full"
_TILDE = re.compile(r"(file:/*)?~[\w.-]*(/|$)")


def has_tilde(path: str) -> bool:
    """Return whether a path, a key source or a `file:` URL begins with `~` or `~USER`."""
    return bool(_TILDE.match(path))
