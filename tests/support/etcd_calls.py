"""Blocking clients of etcd's API that show exactly what a server has answered, and a real etcd to compare."""

import http.client
import json
import shutil
import subprocess
from contextlib import contextmanager
from typing import NamedTuple

import grpc
import pytest
from aetcd.rpc import rpc_pb2 as pb
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from comity.chaos.ports import free_ports

TIMEOUT_S = 30
METHODS = {each.name: each for service in pb.DESCRIPTOR.services_by_name.values() for each in service.methods}
PATHS = {
    "Range": "kv/range",
    "Put": "kv/put",
    "DeleteRange": "kv/deleterange",
    "Txn": "kv/txn",
    "Compact": "kv/compaction",
    "LeaseGrant": "lease/grant",
    "LeaseRevoke": "lease/revoke",
    "LeaseKeepAlive": "lease/keepalive",
    "LeaseTimeToLive": "lease/timetolive",
    "LeaseLeases": "lease/leases",
    "Alarm": "maintenance/alarm",
    "Authenticate": "auth/authenticate",
    "Watch": "watch",
}


class Failure(NamedTuple):
    code: int
    message: str


def as_dict(message):
    return MessageToDict(message, preserving_proto_field_name=True)


def request_for(method, fields):
    return GetMessageClass(METHODS[method].input_type)(**fields)


class Grpc:
    """`call` returns a message or a `Failure`. `tls` has the arguments of `grpc.ssl_channel_credentials`."""

    def __init__(self, address, tls=None):
        options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]
        if tls is None:
            self.channel = grpc.insecure_channel(address, options)
        else:
            self.channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(*tls), options)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.channel.close()

    def start(self, method, requests, metadata=()):
        """Start a call of any kind, and return an iterator over its responses."""
        found = METHODS[method]
        stub = self.channel.stream_stream(
            f"/{found.containing_service.full_name}/{method}",
            lambda request: request.SerializeToString(),
            GetMessageClass(found.output_type).FromString,
        )
        return stub(iter(requests), timeout=TIMEOUT_S, metadata=metadata)

    def call(self, method, *, token="", metadata=(), **fields):
        metadata = [*metadata, ("token", token)] if token else metadata
        try:
            (response,) = self.start(method, [request_for(method, fields)], metadata)
        except grpc.RpcError as error:
            return Failure(error.code().value[0], error.details())
        return response

    def ask(self, method, fields):
        """Return a response as JSON has it."""
        response = self.call(method, **fields)
        return response if isinstance(response, Failure) else as_dict(response)

    def follow(self, method, fields):
        call = self.start(method, [request_for(method, fields)])
        try:
            yield from map(as_dict, call)
        finally:
            call.cancel()


class Json:
    def __init__(self, address):
        self.address = address

    @contextmanager
    def _post(self, method, fields):
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_S)
        try:
            connection.request(
                "POST", f"/v3/{PATHS[method]}", json.dumps(as_dict(request_for(method, fields)))
            )
            yield connection.getresponse()
        finally:
            connection.close()

    def ask(self, method, fields):
        with self._post(method, fields) as response:
            body = json.load(response)
        return (
            body if response.status == 200 else Failure(body["code"], f"{response.status} {body['message']}")
        )

    def follow(self, method, fields):
        with self._post(method, fields) as response:
            while line := response.readline():
                yield json.loads(line)["result"]


@contextmanager
def real_etcd(directory):
    """Run the etcd on the PATH, and yield its address."""
    if shutil.which("etcd") is None:
        pytest.skip("etcd is not installed")
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    words = ["--listen-client-urls", client, "--advertise-client-urls", client, "--listen-peer-urls", peer]
    words += ["--initial-advertise-peer-urls", peer, "--initial-cluster", f"default={peer}"]
    words += ["--data-dir", str(directory), "--heartbeat-interval", "100", "--election-timeout", "1000"]
    words.append("--unsafe-no-fsync")  # On a busy disk, etcd's requests would time out.
    with subprocess.Popen(["etcd", *words], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            with Grpc(client.removeprefix("http://")) as probe:
                grpc.channel_ready_future(probe.channel).result(TIMEOUT_S)
            yield client.removeprefix("http://")
        finally:
            server.kill()
