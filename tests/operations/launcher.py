"""What runs in a child process. The fork server imports this module, so a child has little left to import."""

import gc
import importlib
import itertools
import multiprocessing
import os
import pkgutil
import signal
import socket
import tempfile
import threading
import time
from pathlib import Path

from msgspec.structs import replace
from tests.operations.processes import RESTARTS, Launch, Mishap
from typer.main import get_command

from comity.cli import main
from comity.server.config import ServerConfig
from comity.simulator.previous_release import PREVIOUS_FORMATS

STEPS = ((socket.socket, "sendall"), *((os, name) for name in ("fsync", "rename", "replace", "unlink")))
"""The calls between which a mishap can strike."""


def run(launch: Launch) -> None:
    """Run a command line of `comity` in this process."""
    for descriptor, suffix in ((1, "out"), (2, "err")):
        os.dup2(os.open(f"{launch.log}.{suffix}", os.O_WRONLY | os.O_CREAT | os.O_APPEND), descriptor)
    for name in [name for name in os.environ if name.startswith("COMITY_")]:
        del os.environ[name]
    home = tempfile.tempdir = str(launch.log.parent.parent)
    os.environ.update(HOME=home, XDG_STATE_HOME=home, TMPDIR=home)
    os.chdir(home)
    os.execve = lambda *_: os._exit(RESTARTS)
    threading.Thread(target=_end_with_parent, daemon=True).start()
    if launch.is_old:
        host_config = ServerConfig.host_config
        ServerConfig.host_config = lambda *given: replace(host_config(*given), formats=PREVIOUS_FORMATS)
    if launch.mishap:
        _arm(launch.mishap)
    main.main(launch.words)


def _end_with_parent() -> None:
    multiprocessing.parent_process().join()
    os._exit(1)


def _arm(mishap: Mishap) -> None:
    steps = itertools.count(1)

    def counted(call):
        def step(*arguments, **options):
            if next(steps) == mishap.step:
                if not mishap.stall_s:
                    os.kill(os.getpid(), signal.SIGKILL)
                time.sleep(mishap.stall_s)
            return call(*arguments, **options)

        return step

    for owner, name in STEPS:
        setattr(owner, name, counted(getattr(owner, name)))


def _import_all() -> None:
    names = ["uvloop", "multiprocessing.popen_forkserver"]
    for package in ("ops", "backup", "server", "node", "store", "protocols", "security"):
        folder = Path(main.__file__).parents[1] / package
        names += [each.name for each in pkgutil.walk_packages([str(folder)], f"comity.{package}.")]
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # A fork copies no threads.
    for name in names:
        if ".external." not in name and not name.endswith("__main__"):
            importlib.import_module(name)
    commands = [name for title in ("Run", "Operate", "Secure", "Data") for name in main.SECTIONS[title]]
    parser = get_command(main.application(commands))  # Building it would be a quarter of a tool's work.
    main.application = lambda _: parser
    gc.freeze()


_import_all()
