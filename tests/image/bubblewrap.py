"""Runs the built image under bubblewrap, in the network of tests/support/containers.py.

A container has the image's files as its read-only root, its own process IDs with its command as PID 1, and
no capabilities. Memory limits, the seccomp profile and Compose's `init` are not applied.
"""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

from tests.image.build import BuiltImage
from tests.support.containers import Container, Engine, Image, Sandbox
from tests.support.waiting import until

NAMES = "/run/names"
"""Where containers find the hosts file. It is replaced on each change, so its directory is mounted."""


class BuiltSettings(Image):
    """What the built image says about running a container."""

    def __init__(self, image: BuiltImage) -> None:
        config = image.config
        self.environment = dict(each.split("=", 1) for each in config["Env"])
        self.user, self.entrypoint, self.command = config["User"], config["Entrypoint"], config["Cmd"]
        _, *self.health_check = config["Healthcheck"]["Test"]
        self.scripts = []
        user_id = self.user.partition(":")[0]
        find = ["find", image.root, "-type", "d", "-uid", user_id, "-printf", r"/%P\n"]
        self.own_directories = subprocess.check_output(find, text=True).split()
        accounts = [line.split(":") for line in (image.root / "etc/passwd").read_text().splitlines()]
        (self.environment["HOME"],) = (fields[5] for fields in accounts if fields[2] == user_id)


class Bubblewrap(subprocess.Popen):
    """A container. Signals go to its PID 1, as those of a container engine do."""

    def _children(self) -> list[str]:
        return Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()

    def _has_started(self) -> bool:
        """Return whether the container's own command has replaced the programs that set it up."""
        names = [Path(f"/proc/{pid}/comm").read_text().strip() for pid in self._children()]
        return len(names) == 1 and names[0] not in ("ip", "bwrap", "setpriv", "env")

    def first_process(self) -> int | None:
        """Return the machine's ID for the container's PID 1, or None if that has exited."""
        until("the container runs", lambda: self.poll() is not None or self._has_started(), retry_on=OSError)
        return next(map(int, self._children()), None) if self.poll() is None else None

    def send_signal(self, number: int) -> None:
        if pid := self.first_process():
            with suppress(ProcessLookupError):
                os.kill(pid, number)


class ImageEngine(Engine):
    """Runs each container from the built image."""

    def __init__(self, directory: Path, image: BuiltImage) -> None:
        super().__init__(directory, ipv6=False)
        self.root, self.image = image.root, BuiltSettings(image)
        (self.root / "etc/hosts").unlink(missing_ok=True)
        (self.root / "etc/hosts").symlink_to(f"{NAMES}/hosts")
        (self.root / "etc/resolv.conf").write_text("")

    def _new_container(self, container: Container) -> list[str]:
        assert container.has_read_only_root, "all containers share one copy of the image"
        words = ["bwrap", "--unshare-pid", "--as-pid-1", "--unshare-ipc", "--new-session", "--chdir", "/"]
        words += ["--ro-bind", str(self.root), "/", "--proc", "/proc", "--dev", "/dev"]
        words += ["--perms", "1777", "--tmpfs", "/dev/shm"]
        mounts = {NAMES: (self.directory / "image/etc", True), **container.mounts}
        for path, (source, is_read_only) in sorted(mounts.items()):
            (self.root / path.lstrip("/")).mkdir(parents=True, exist_ok=True)
            words += ["--ro-bind" if is_read_only else "--bind", str(source), path]
        # setpriv needs these to become the user, and keeps none.
        for capability in ("CAP_SETUID", "CAP_SETGID", "CAP_SETPCAP"):
            words += ["--cap-add", capability]
        return words

    def command_line(self, sandbox: Sandbox, container: Container) -> list[str]:
        if container.inside:
            pid = container.inside.first_process()
            assert pid, f"the container has exited with {container.inside.poll()}"
            enter = ["nsenter", f"--target={pid}", "--mount", "--pid", "--ipc", "--root", "--wd"]
        else:
            enter = self._new_container(container)
        user, group = (container.user or self.image.user).split(":")
        become = ["setpriv", "--reuid", user, "--regid", group, "--clear-groups", "--no-new-privs"]
        become += ["--inh-caps=-all", "--bounding-set=-all"]
        variables = [
            f"{name}={value}" for name, value in (self.image.environment | container.environment).items()
        ]
        network = ["ip", "netns", "exec", sandbox.namespace]
        return [*network, *enter, *become, "env", "-i", *variables, *container.command]

    def start(self, sandbox: Sandbox, container: Container) -> Bubblewrap:
        self._processes.append(Bubblewrap(self.command_line(sandbox, container), stdin=subprocess.DEVNULL))
        return self._processes[-1]
