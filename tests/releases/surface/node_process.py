"""A single node of the comity that this interpreter imports, on free loopback ports."""

import contextlib
import socket
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from pathlib import Path

import redis

COMITY = (sys.executable, "-m", "comity")
TIMEOUT_S = 60


class Node:
    def __init__(self, folder, redis_port, admin_port):
        self.folder, self.redis_port, self.admin_port = folder, redis_port, admin_port
        self.client = redis.Redis(
            "127.0.0.1", redis_port, protocol=2, decode_responses=True, socket_timeout=TIMEOUT_S
        )
        self.client.response_callbacks.clear()

    def command(self, *words):
        return self.client.execute_command(*words)

    def error_code(self, *words):
        """The first word of the error reply, or None. redis-py would strip some codes."""
        with socket.create_connection(("127.0.0.1", self.redis_port), TIMEOUT_S) as connection:
            connection.sendall(" ".join(words).encode() + b"\r\n")
            with connection.makefile("rb") as replies:
                reply = replies.readline().decode()
        return reply.split()[0][1:] if reply.startswith("-") else None

    def http(self, method, route):
        """(status, body)."""
        body, headers = (b"{}", {"Content-Type": "application/json"}) if method == "POST" else (None, {})
        request = urllib.request.Request(f"http://127.0.0.1:{self.admin_port}{route}", body, headers)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(request, timeout=TIMEOUT_S) as response:
                return response.status, response.read().decode(errors="replace")
        except urllib.error.HTTPError as error:
            with error:
                return error.code, ""

    def cli(self, words):
        timeout_s = 5 * TIMEOUT_S  # A simulation takes many seconds of CPU time.
        return subprocess.run(
            [*COMITY, *words], capture_output=True, text=True, cwd=self.folder, timeout=timeout_s, check=False
        )


def _reserve_port(stack):
    """Bind a port without listening. The node can still bind it, but the kernel does not assign it again."""
    holder = stack.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return holder.getsockname()[1]


@contextlib.contextmanager
def running_node():
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        ports = {role: _reserve_port(stack) for role in ("redis", "peer", "admin")}
        folder = Path(name)
        words = [*COMITY, "serve", "--data", "data", "--stop-with-stdin"]
        words += [f"--{name}=127.0.0.1:{port}" for name, port in ports.items()]
        with (
            (folder / "log").open("w") as log,
            subprocess.Popen(
                words, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log
            ) as process,
        ):
            try:
                if not process.stdout.readline().startswith(b"ready"):
                    raise RuntimeError(f"the node did not start:\n{(folder / 'log').read_text()}")
                node = Node(folder, ports["redis"], ports["admin"])
                with node.client:
                    yield node
            finally:
                process.kill()
