"""Hosts with comity installed, and an administration machine whose shell runs the manual's commands.

Each host has a network namespace and a root directory of its own. `ssh` is a stand-in that enters them, and
`systemctl` is the one in this package.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.support.containers import COMMAND_TIMEOUT_S, Container, Engine
from tests.support.runbooks import placeholders_in


class Hosts:
    """The hosts 10.0.0.1 to 10.0.0.4."""

    def __init__(self, engine: Engine) -> None:
        self.directory = engine.directory
        self.placeholders: dict[str, str] = {}
        self._exports = ""
        self._sandboxes = [engine.hub, *(engine.sandbox() for _ in range(4))]
        self._programs = engine.directory / "image/opt/comity/bin"
        cases, log = "", shlex.quote(str(self.directory / "ssh.log"))
        for number, sandbox in enumerate(self._sandboxes[:-1], 1):
            root = self.root(number)
            for name in ("etc/systemd/system", "run/systemd/system", "var/lib", "tmp"):
                (root / name).mkdir(parents=True)
            (root / "tmp").chmod(0o1777)
            (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\n")
            (root / "etc/group").write_text("root:x:0:\n")
            mounts = {f"/{each.name}": (each, False) for each in root.iterdir()}
            shell = ["env", "-i", "PATH=/opt/comity/bin:/usr/bin:/bin", "sh", "-c"]
            enter = engine.command_line(sandbox, Container(shell, mounts=mounts, user="0:0"))
            cases += f'root@{sandbox.address}) exec {shlex.join(enter)} "$2" ;;\n'
        for name, text in {
            "ssh": f'#!/bin/sh\numask 022\necho "$2" >>{log}\ncase $1 in\n{cases}esac\nexit 255\n',
            "systemctl": f"#!{sys.executable} -S\n{Path(__file__).with_name('systemctl.py').read_text()}",
            "sleep": "#!/bin/sh\n",  # The tests wait for conditions instead.
        }.items():
            (self._programs / name).write_text(text)
            (self._programs / name).chmod(0o755)

    def root(self, host: int) -> Path:
        return self.directory / f"host-{host}"

    def run(self, line: str, *, fails: bool = False, typed: str = "") -> str:
        """Run a command on the administration machine, and return its output."""
        for name, value in self.placeholders.items():
            line = line.replace(name, value)
        done = subprocess.run(
            ["ip", "netns", "exec", self._sandboxes[-1].namespace, "sh", "-ec", self._exports + line],
            cwd=self.directory,
            env={"PATH": f"{self._programs}:{os.environ['PATH']}"},
            input=typed,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        output = done.stdout + done.stderr
        print(f"$ {line}\n{output}")
        assert bool(done.returncode) == fails, output
        if line.startswith("export "):
            self._exports += f"{line}\n"
        self.placeholders |= placeholders_in(output)
        return output

    def on(self, host: int, line: str, *, fails: bool = False) -> str:
        """Run a command as root on a host."""
        return self.run(f"ssh root@10.0.0.{host} {shlex.quote(line)}", fails=fails)

    def close(self) -> None:
        """Kill the services, and print their logs."""
        for sandbox in self._sandboxes:
            for process in subprocess.check_output(["ip", "netns", "pids", sandbox.namespace]).split():
                with suppress(ProcessLookupError):
                    os.kill(int(process), signal.SIGKILL)
        for log in self.directory.glob("host-*/run/*.log"):
            print(log, log.read_text()[-2000:])
