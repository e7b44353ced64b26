"""The options of the system's `ssh`: its aliases, and one login for all of this process's calls to a host."""

import atexit
import hashlib
import ipaddress
import os
import re
import socket
import subprocess
import sys
import tempfile
from contextlib import suppress
from functools import cache

OPTIONS = (
    "-T",
    "-oConnectTimeout=10",
    "-oServerAliveInterval=5",
    "-oServerAliveCountMax=6",
    "-oRemoteCommand=none",
)

# Its input ends when this process does, even after SIGKILL.
_LOG_OUT = """read -r _
for socket in "$0"/*; do [ ! -S "$socket" ] || ssh -S "$socket" -O exit unused; done
rm -r "$0\""""


def options_for(destination: str) -> list[str]:
    """Return the options for a call. None has a space."""
    options, settings = [*OPTIONS], _settings_of(destination)
    if not (sys.stdin and sys.stdin.isatty()):  # A question about a new host key needs a terminal.
        options.append("-oBatchMode=yes")
    # The user may have opened a connection beforehand, because the login needs a second factor.
    if not os.path.exists(settings.get("controlpath", "")):
        # ssh's own %C may be the same for two hosts behind different proxies.
        name = hashlib.sha256(repr((destination.rpartition("@")[2], settings)).encode()).hexdigest()[:16]
        options += ["-oControlMaster=auto", "-oControlPersist=1h", f"-oControlPath={_sockets()}/{name}"]
    return options


@cache
def address_of(destination: str) -> str:
    """Return the HOST of [USER@]HOST, or its `HostName` if it is an alias that only ssh can resolve."""
    name = destination.rpartition("@")[2]
    with suppress(ValueError):
        ipaddress.ip_address(name)
        return name
    real = _settings_of(destination).get("hostname", name)
    if real.lower() != name.lower():
        try:
            socket.getaddrinfo(name, None)
        except OSError, UnicodeError:
            return real
    return name


@cache
def _settings_of(destination: str) -> dict[str, str]:
    """Return what ssh's configuration says about a destination. The login reports any error in it."""
    command = ["ssh", "-G", destination]
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    except OSError:
        return {}
    return dict(re.findall(r"^(\w+) (.*)$", os.fsdecode(done.stdout), re.MULTILINE))


@cache
def _sockets() -> str:
    """Return a private directory for the connections' sockets, whose paths must be short."""
    is_usable = re.fullmatch(r"[\w/.-]{1,45}", tempfile.gettempdir(), re.ASCII)
    directory = tempfile.mkdtemp(prefix="comity-ssh-", dir=None if is_usable else "/tmp")  # noqa: S108
    command, nowhere = ["sh", "-c", _LOG_OUT, directory], subprocess.DEVNULL
    closer = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=nowhere, stderr=nowhere, start_new_session=True
    )
    atexit.register(closer.communicate)
    return directory
