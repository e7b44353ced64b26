"""Imports what nodes and tools need, then starts commands as forks of itself. `forker.py` is its client.

Standard input is a socket. A request consists of five descriptors: the command's standard streams, a file
with its other settings, and a pipe for the reply, which is the process ID.
"""

import gc
import importlib.util
import io
import os
import pickle
import runpy
import signal
import socket
import subprocess
import sys
import time
from contextlib import nullcontext, suppress
from pathlib import Path

MODULES = (
    *("comity.cli.main", "comity.cli.serve", "comity.observe.log", "comity.ops.gateway"),
    *("comity.server.node", "comity.server.admin.routes", "comity.store.engines.rocksdb"),
    *("comity.cli.backup", "comity.cli.export", "comity.cli.follow", "comity.cli.restore"),
    *("comity.client", "uvloop", "snowballstemmer", "redis", "rich.console", "rich.table"),
    *("pydantic.fields", "pydantic.main", "pydantic.type_adapter", "encodings.idna"),
)
"""Importing these must start no thread, and keep nothing that differs between processes."""
SUPERVISORS = (["up"], ["chaos"], ["demo"])
"""The commands that start nodes."""


def preload(is_earlier_release):
    """An earlier release may lack some of the modules."""
    gc.disable()
    for name in MODULES:
        with suppress(ModuleNotFoundError) if is_earlier_release else nullcontext():
            importlib.import_module(name)
    importlib.import_module("comity.protocols").load()
    gc.collect()
    gc.freeze()
    gc.enable()


def fork_for_each_request():
    """Return the request in each new process. The server itself exits when its client does."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    with socket.socket(fileno=os.dup(0)) as client:
        while request := socket.recv_fds(client, 1, 5)[1]:
            if (parent := os.fork()) == 0:
                parent = os.getpid()
                if os.fork():
                    os._exit(0)  # The client adopts the orphan.
                while os.getppid() == parent:
                    time.sleep(0.001)
                return request
            os.waitpid(parent, 0)
            # The reply ends only now, after the adoption.
            for descriptor in request:
                os.close(descriptor)
    os._exit(0)


def serve():
    """Return the command in each new process. A supervisor gets a server of its own, for its nodes."""
    *streams, descriptor, reply = fork_for_each_request()
    with open(descriptor, "rb") as file:
        command, *settings = pickle.load(file)
    if command[3:4] in SUPERVISORS:
        ours, theirs = socket.socketpair()
        if os.fork() == 0:
            os.dup2(theirs.fileno(), 0)
            for descriptor in (*streams, reply, ours.detach(), theirs.detach()):
                os.close(descriptor)
            return serve()
        theirs.close()
        subprocess._fork_exec = load_client().Forker(ours).fork_exec
    become(streams, reply, command, *settings)
    return command


def load_client():
    """Import `forker.py` without making the tests importable."""
    spec = importlib.util.spec_from_file_location("forker", Path(__file__).with_name("forker.py"))
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def become(streams, reply, command, directory, environment, is_new_session, ignored, network):
    """Give this process the state of a new interpreter."""
    for number in set(signal.Signals) - {signal.SIGKILL, signal.SIGSTOP}:
        handler = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if number in ignored else handler)
    if is_new_session:
        os.setsid()
    if network:
        with open(network, "rb") as namespace:
            os.setns(namespace, os.CLONE_NEWNET)
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    sys.stdin = sys.__stdin__ = stream(sys.stdin, "rb", is_buffered=True)
    is_buffered = not environment.get("PYTHONUNBUFFERED")
    sys.stdout = sys.__stdout__ = stream(sys.stdout, "wb", is_buffered)
    sys.stderr = sys.__stderr__ = stream(sys.stderr, "wb", is_buffered)
    sys.orig_argv, sys.argv = command, command[2:]
    os.write(reply, b"%d" % os.getpid())
    os.close(reply)


def stream(old, mode, is_buffered):
    """Open a standard stream again, because the old object remembers the kind and position of its file."""
    file = open(old.fileno(), mode, -1 if is_buffered else 0, closefd=False)  # noqa: SIM115
    by_line = is_buffered and (file.isatty() or old is sys.stderr)
    return io.TextIOWrapper(file, old.encoding, old.errors, "\n", by_line, write_through=not is_buffered)


if __name__ == "__main__":
    preload(is_earlier_release="--earlier-release" in sys.argv)
    _, option, program, *_ = serve()
    if option == "-m":
        sys.path.insert(0, os.getcwd())
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(program, run_name="__main__")
