"""The etcd target, with default settings: fsync enabled and standard timeouts."""

import asyncio
import functools
import http.client
import importlib.util
import json
import random
import shutil
import subprocess
import threading
from collections.abc import Coroutine
from contextlib import closing
from typing import Any, ClassVar

from comity.chaos.targets.target import ANSWER_TIMEOUT_S, Connection, Member, Target

_LOOP_LOCK = threading.Lock()


class Etcd(Target):
    """A local etcd cluster. `Etcd(3)` has three members."""

    setting_choices: ClassVar = {"reads": ("linearizable", "serializable")}

    @classmethod
    def missing_dependency(cls) -> str:
        if shutil.which("etcd") is None:
            return "etcd is not installed; on Debian: apt-get install etcd-server"
        return "" if importlib.util.find_spec("aetcd") else "aetcd is not installed: pip install aetcd"

    @property
    def url(self) -> str:
        return "etcd://" + ",".join(f"{node.host}:{node.port}" for node in self.nodes)

    def version(self) -> str:
        return f"etcd {subprocess.check_output(['etcd', '--version'], text=True).split()[2]}"

    def start(self) -> None:
        """Start all members with a static initial cluster."""
        members = ",".join(f"{node.data.name}=http://{node.endpoint.peer_address}" for node in self.nodes)
        for node in self.nodes:
            clients, peers = f"http://{node.host}:{node.port}", f"http://{node.endpoint.peer_address}"
            node.command = [
                *self.network.command_prefix(node.number),
                *("etcd", "--name", node.data.name, "--data-dir", str(node.data)),
                *("--listen-client-urls", clients, "--advertise-client-urls", clients),
                *("--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers),
                *("--initial-cluster", members),
            ]
            node.start()

    def is_healthy(self, node: Member) -> bool:
        """Return whether the member serves a linearizable read."""
        return "header" in gateway_request(node, "kv/range", key="AA==")

    def leader(self) -> Member | None:
        """Return the member that claims leadership in the highest term, if any."""
        terms = {}
        for node in self.nodes:
            status = {} if node.paused else gateway_request(node, "maintenance/status")
            if "leader" in status and status["leader"] == status["header"]["member_id"]:
                terms[int(status["raftTerm"])] = node
        return terms[max(terms)] if terms else None

    def connect(self, rng: random.Random, reader: bool) -> Connection:
        """Connect to a random member."""
        return Client(rng.choice(self.nodes), reader and self.settings["reads"] == "serializable")


class Client:
    """A blocking wrapper around the aetcd client."""

    def __init__(self, node: Member, serializable: bool) -> None:
        import aetcd

        # Use a private connection. A shared one would make new clients wait for its reconnect backoff.
        options = {"grpc.use_local_subchannel_pool": 1, "grpc.enable_retries": 0, "grpc.enable_http_proxy": 0}
        self._client: Any = aetcd.Client(node.host, node.port, timeout=ANSWER_TIMEOUT_S, options=options)
        self._serializable = serializable

    def get(self, key: str) -> str | None:
        found = _run_blocking(self._client.get(key.encode(), serializable=self._serializable))
        return None if found is None else str(found.value.decode())

    def set(self, key: str, value: str) -> None:
        _run_blocking(self._client.put(key.encode(), value.encode()))

    def swap(self, key: str, old: str, new: str) -> bool:
        return bool(_run_blocking(self._client.replace(key.encode(), old.encode(), new.encode())))

    def close(self) -> None:
        _run_blocking(self._client.close())


@functools.cache
def _loop() -> asyncio.AbstractEventLoop:
    """Return the event loop shared by all clients. gRPC does not support several loops in one process."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="aetcd", daemon=True).start()
    return loop


def _run_blocking(call: Coroutine[Any, Any, Any]) -> Any:
    from aetcd.exceptions import ClientError

    with _LOOP_LOCK:
        answer = asyncio.run_coroutine_threadsafe(call, _loop())
    try:
        return answer.result()
    except ClientError as error:
        raise ConnectionError(str(error)) from None


def gateway_request(node: Member, path: str, **request: str) -> dict[str, Any]:
    """Send a request to etcd's JSON gateway. Return the response, or an empty dict on failure."""
    try:
        with closing(http.client.HTTPConnection(node.host, node.port, timeout=2)) as connection:
            connection.request("POST", f"/v3/{path}", json.dumps(request))
            return dict(json.load(connection.getresponse()))
    except OSError, ValueError, http.client.HTTPException:
        return {}
