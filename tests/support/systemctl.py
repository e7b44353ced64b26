"""A stand-in for systemctl. It runs a unit's ExecStart as its user, with its environment files.

It applies none of the unit's sandbox, and restarts nothing.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path


def running(service: str) -> int:
    try:
        process = int(Path(f"/run/{service}.pid").read_text())
        status = Path(f"/proc/{process}/status").read_text()
    except OSError:
        return 0
    # The ports and file locks stay in use until the last thread has exited.
    return 0 if "(zombie)" in status and "Threads:\t1\n" in status else process


def start(service: str) -> None:
    lines = re.findall(r"(?m)^(\w+)=(.*)", Path(f"/etc/systemd/system/{service}.service").read_text())
    unit = dict(lines)
    files = [value.lstrip("-") for name, value in lines if name == "EnvironmentFile"]
    # The shell and systemd read double quotes alike. systemd splits $NAME into words, but not ${NAME}.
    script = "".join(f". {shlex.quote(file)}\n" for file in files if os.path.exists(file))
    command = re.sub(r"\$\{\w+\}", r'"\g<0>"', unit["ExecStart"])
    user = unit["User"]
    script += f"exec setpriv --reuid {user} --regid {user} --init-groups --no-new-privs {command}"
    with open(f"/run/{service}.log", "a") as log:
        process = subprocess.Popen(
            ["sh", "-aefc", script],
            cwd=unit.get("WorkingDirectory", "/"),
            env={"PATH": "/usr/bin:/bin", "HOME": os.path.expanduser(f"~{user}")},
            umask=int(unit["UMask"], 8),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    Path(f"/run/{service}.pid").write_text(str(process.pid))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["enable", "--now", name]:
            if not running(name):
                start(name)
        case ["stop", name]:
            if found := running(name):
                os.kill(found, signal.SIGTERM)
            while running(name):
                time.sleep(0.02)
        case ["is-active", "--quiet", name]:
            sys.exit(not running(name))
        case words:
            assert words == ["daemon-reload"]
