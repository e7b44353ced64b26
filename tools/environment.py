"""Create a virtual environment with pip, using only Python: python3 tools/environment.py DIRECTORY

Debian ships `ensurepip` in a separate package, python3.14-venv. If it is missing, pip is downloaded from the
package index, which the installation needs anyway. With --check instead of DIRECTORY, this only checks the
Python version.
"""

import sys

# Even Python 2 must be able to parse this file, so it has no f-strings or annotations.
if sys.version_info[:2] != (3, 14):
    sys.exit(
        "comity needs Python 3.14, and {} is {}.{}; put python3.14 on the PATH and leave PYTHON "
        "unset, or give make its path in PYTHON".format(sys.executable, *sys.version_info[:2])
    )

import hashlib
import os
import re
import subprocess
import tempfile
import urllib.request
import venv
from pathlib import Path

PIP = "pip-26.3.1-py3-none-any.whl"
INDEX = os.environ.get("PIP_INDEX_URL", "https://pypi.org/simple").rstrip("/")


def main(directory):
    """Create or update the environment. Recreate it if it was made by another Python."""
    made_with = re.search(r"^version = (\d+\.\d+)", _text(directory / "pyvenv.cfg"), re.MULTILINE)
    now = "{}.{}".format(*sys.version_info[:2])
    # venv would keep the link to the old interpreter, and give it the standard library of this one.
    is_same = (directory / "bin" / "python").resolve() == Path(sys.executable).resolve()
    clear = made_with is not None and (made_with[1] != now or not is_same)
    try:
        from ensurepip import version  # noqa: F401
    except ImportError:
        venv.create(directory, clear=clear, symlinks=True)
        if not list(directory.glob("lib/python*/site-packages/pip")):
            _fetch_pip(directory / "bin" / "python")
    else:
        venv.create(directory, clear=clear, symlinks=True, with_pip=True)


def _text(path):
    return path.read_text() if path.exists() else ""


def _fetch_pip(python):
    try:
        with urllib.request.urlopen(INDEX + "/pip/", timeout=60) as page:
            pattern = 'href="([^"]+/' + re.escape(PIP) + ')#sha256=([0-9a-f]+)"'
            link = re.search(pattern, page.read().decode())
        if link is None:
            raise OSError(INDEX + " has no " + PIP)
        with urllib.request.urlopen(link[1], timeout=60) as answer:
            wheel = answer.read()
        if hashlib.sha256(wheel).hexdigest() != link[2]:
            raise OSError(PIP + " arrived damaged")
    except OSError as error:
        sys.exit(
            "this Python has no pip, and none could be fetched (" + str(error) + "); install python3.14-venv"
        )
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / PIP
        path.write_bytes(wheel)
        # pip can run directly from its wheel, and installs itself.
        subprocess.run([python, path / "pip", "install", "--quiet", "--no-index", path], check=True)


if __name__ == "__main__" and sys.argv[1:] != ["--check"]:
    main(Path(sys.argv[1]))
