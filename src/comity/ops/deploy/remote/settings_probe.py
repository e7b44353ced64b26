"""Runs on a host with a node's account and release, and checks the settings on its standard input.

It may use only what the previous release has too.
"""

import ctypes
import os
import sys
from contextlib import suppress
from pathlib import Path

from comity.server.config import ServerConfig, load
from comity.server.encryption import DataKeys, is_encrypted
from comity.server.errors import SettingsError, StartError


def error_in(text: bytes, path: str, data: str, *, is_running: bool, values_only: bool = False) -> str:
    """Return why a node would not start if the file at `path` had this text, or ""."""
    # Portable builds of Python, such as uv's, lack `os.memfd_create`.
    with open(ctypes.CDLL(None).memfd_create(b"settings", 0), "wb", buffering=0) as file:
        file.write(text)
        name = f"/proc/self/fd/{file.fileno()}"
        try:
            settings = load(name, {"data": data})
            if not values_only:
                settings.for_replacement().host_config("")
                _check_key(settings, is_running)
        except StartError as error:
            return str(error).replace(name, path)
    return ""


def _check_key(settings: ServerConfig, is_running: bool) -> None:
    source = settings.encryption_key
    if bool(source) != is_encrypted(settings.data):
        if source or is_running:  # Otherwise the unit may set it.
            raise SettingsError(f"encryption_key: {settings.data} cannot be encrypted or decrypted in place")
    elif source.startswith(("env:", "file:/run/credentials/")):
        return  # systemd provides these anew at each start.
    elif source and (is_running or not source.startswith("command:")):  # A command may need the environment.
        DataKeys(settings.data, source, created=False)


def main(path: str, data: str, process: str, values_only: str) -> None:
    """Print a null byte and the error. `process` is the ID of the running node, or 0."""
    is_running = False
    with suppress(OSError):
        pairs = (each.partition(b"=") for each in Path(f"/proc/{process}/environ").read_bytes().split(b"\0"))
        os.environb.update({name: value for name, _, value in pairs if name})
        is_running = True
    error = error_in(
        sys.stdin.buffer.read(), path, data, is_running=is_running, values_only=bool(values_only)
    )
    sys.stdout.write(f"\0{error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
