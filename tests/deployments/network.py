"""Real nodes and backups in one thread and in virtual time. Only their sockets are replaced."""

import asyncio
import itertools
import json
import time
from collections import deque
from contextlib import nullcontext
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import patch

import hiredis
import redis
from tests.support.replies import INCOMPLETE, ReplyParser

from comity.formats.handshake import different_key_rejection
from comity.node.control.join_tokens import key_id
from comity.ops.transfer.connection import connection_pool
from comity.replica import Done
from comity.server.admin import routes as admin
from comity.server.node import Node

SECOND_NS = 1_000_000_000
RECONNECT_NS = SECOND_NS // 4
LARGE_FRAME_BYTES = 20_000
HANDSHAKE_TIMEOUT_S = 2


def replace_function(monkeypatch, path, function):
    """Replace a module's function. A module that is imported meanwhile does not keep the replacement."""
    module_name, _, name = path.rpartition(".")
    module = import_module(module_name)

    def replacement(*arguments):
        present = getattr(module, name)
        return (function if present is replacement else present)(*arguments)

    monkeypatch.setattr(module, name, replacement)


def _inline_thread(target, args, daemon):
    return SimpleNamespace(start=lambda: target(*args))


class _Opened(Exception):
    """Ends `Node.open` where it would create its I/O driver."""


class NodeProcess:
    """A node that has opened its real settings, keys and data directory. Raises `StartError`."""

    def __init__(self, network, settings):
        self.network, self.settings, self.id = network, settings, settings.node
        self.links, self.wanted_links, self.clients = {}, {}, {}
        self.node = Node(settings, self._on_event)
        self.is_restart_due = False
        self.is_hung = False
        """Whether the process stands still, as after SIGSTOP. Its links stay open."""
        self.node._restart = lambda: setattr(self, "is_restart_due", True)
        asyncio.run(self._open())
        network.nodes[settings.peer.rpartition(":")[0]] = self
        self.enter(self.host.start)
        network.connect_peers()

    async def _open(self):
        def take_over(*, host, files, secret, headroom, **_):
            self.host, self.files, self.cluster_key, self.headroom = host, files, secret, headroom
            raise _Opened

        try:
            with patch("comity.server.node.AsyncioDriver", take_over):
                await self.node.open()
        except _Opened:
            return
        except BaseException:
            await self.node.close()
            raise

    def _on_event(self, event, **fields):
        if isinstance(error := fields.get("exc_info"), Exception):
            raise AssertionError(event) from error

    @property
    def is_alive(self):
        return self in self.network.nodes.values()

    @property
    def address(self):
        return self.settings.peer.rpartition(":")[0]

    def enter(self, handler, *arguments):
        """Pass an event to the node, and queue its turn."""
        self.host.set_time(self.network.now_ns, time.time_ns() // 1_000_000)
        if self not in self.network.due:
            self.network.due.append(self)
        return handler(*arguments)

    def append(self, write):
        self.files.append(write)

    def turn(self):
        host = self.host
        turn = host.turn()
        for peer, envelopes in turn.frames:
            if (other := self.links.get(peer)) and other.receives(envelopes):
                other.enter(other.host.fast_path.on_frame, self.id, envelopes)
        for number, data in turn.replies:
            if number in self.clients:
                self.clients[number].feed(data)
        if turn.wal_write is not None:
            self.append(turn.wal_write)
            self.enter(host.fast_path.on_wal_written, turn.wal_write.sequence)
        for number, work in turn.tasks:
            work()
            self.enter(host.on_task_done, number)
        for job in turn.jobs:
            job.run()
            self.enter(host.on_job_done, job.number, None)
        if turn.audit:
            self.enter(host.audit.on_written, len(turn.audit), (0, ""), "")
        if turn.links is not None:
            self.wanted_links = turn.links
        if turn.cluster_key and not self.cluster_key.is_from_settings:
            self.cluster_key.write(turn.cluster_key)
            self.cluster_key.text = turn.cluster_key
        if host.fatal is not None:
            self.kill()

    def receives(self, envelopes):
        is_late = self.address in self.network.slow and len(repr(envelopes)) > LARGE_FRAME_BYTES
        return not (self.is_hung or is_late)

    def is_cut_off_from(self, other):
        return not self.network.cut_off.isdisjoint((self.address, other.address))

    def dial(self, peer, address):
        other, config = self.network.node_at(address), self.host.config
        if other is None or other.id != peer or self.is_hung or other.is_hung or self.is_cut_off_from(other):
            return
        keys = self.cluster_key, other.cluster_key
        is_keyed = all(each.text for each in keys) or any(each.is_from_settings for each in keys)
        if is_keyed and keys[0].text != keys[1].text:
            rejection = different_key_rejection(self.id, peer)
        else:
            hello = self.settings.peer, self.host.start_count, config.directory, config.formats
            shown = config.invitation, self.host.peers.progress_for(peer)
            shown += (self.host.peers.encryption.stated_to(peer),)
            rejection = other.enter(other.host.peers.on_handshake, self.id, *hello, *shown)
        if rejection:
            self.enter(self.host.peers.on_handshake_rejected, peer, rejection)
        else:
            self.links[peer] = other
            self.enter(self.host.peers.link_up, peer, other.host.config.formats)

    def stop(self):
        if not self.is_hung:
            self.enter(self.host.stop, 0)
        self.network.run_nodes(5, lambda: not self.is_alive or self.host.stopped)
        self.kill()

    def kill(self):
        if self.is_alive:
            self.network.nodes = {at: each for at, each in self.network.nodes.items() if each is not self}
            self.network.connect_peers()
            self.files.close()
            asyncio.run(self.node.close())
            self.host = self.node = None


class Network:
    """The running processes and the clock."""

    def __init__(self):
        self.nodes, self.due = {}, deque()
        self.now_ns = 1000 * SECOND_NS
        self.epoch_ns = time.time_ns() // SECOND_NS * SECOND_NS - self.now_ns
        self.connection_numbers = itertools.count(1)
        self.hidden = set()
        """The hosts to which no client can open a connection."""
        self.cut_off = set()
        """The hosts whose nodes have no links to their peers."""
        self.slow = set()
        """The hosts whose nodes get their peers' heartbeats, but never a large frame."""
        self.each_second = list
        """Runs the other processes. It may wait."""
        self._next_second_ns = self._next_dial_ns = 0

    def node_at(self, address):
        return self.nodes.get(address.rpartition(":")[0])

    def connect_peers(self):
        for node in self.nodes.values():
            for peer, other in list(node.links.items()):
                if (
                    not other.is_alive
                    or node.is_cut_off_from(other)
                    or peer not in node.wanted_links
                    or node.id in other.host.peers.rejected
                ):
                    del node.links[peer]
                    node.enter(node.host.peers.link_down, peer, not other.is_alive)
            for peer in sorted(node.wanted_links.keys() - node.links.keys()):
                node.dial(peer, node.wanted_links[peer])

    def propagate(self):
        while self.due:
            if (node := self.due.popleft()).is_alive and not node.is_hung:
                node.turn()

    def run_nodes(self, seconds, until=bool):
        """Let time pass for the nodes only. Return whether the condition has come true."""
        end_ns = self.now_ns + max(1, int(seconds * SECOND_NS))
        self.propagate()
        while self.now_ns < end_ns and not until():
            timers_ns = (each.host.deadline_ns for each in self.nodes.values() if not each.is_hung)
            due_ns = min(end_ns, self._next_dial_ns, *timers_ns)
            self.now_ns = max(due_ns, self.now_ns + 1_000_000)
            if self.now_ns >= self._next_dial_ns:
                self._next_dial_ns = self.now_ns + RECONNECT_NS
                self.connect_peers()
            for node in self.nodes.values():
                if node.host.deadline_ns <= self.now_ns and not node.is_hung:
                    node.enter(node.host.on_timer)
            self.propagate()
        return bool(until())

    def sleep(self, seconds):
        end_ns = self.now_ns + max(1, seconds * SECOND_NS)
        while self.now_ns < end_ns:
            self.run_nodes(min(1, (end_ns - self.now_ns) / SECOND_NS))
            if self.now_ns >= self._next_second_ns:
                self._next_second_ns = float("inf")
                self.each_second()
                self._next_second_ns = self.now_ns + SECOND_NS

    def attach(self, monkeypatch):
        """Replace the clock, and the clients of the Redis, admin and peer ports."""
        gmtime = time.gmtime
        replacements = {
            "time.sleep": self.sleep,
            "time.monotonic": lambda: self.now_ns / SECOND_NS,
            "time.time": lambda: time.time_ns() / SECOND_NS,
            "time.time_ns": lambda: self.epoch_ns + self.now_ns,
            "time.gmtime": lambda at_s=None: gmtime(time.time() if at_s is None else at_s),
            "comity.ops.admin_http._open": self._ask_admin_port,
            "comity.ops.transfer.connection.connection_pool": self._bulk_pool,
            "comity.server.joining._key_id_of": self._key_id_of,
        }
        for name, value in replacements.items():
            replace_function(monkeypatch, name, value)
        for module in ("comity.backup.node_client", "comity.ops.node_choice"):
            monkeypatch.setattr(f"{module}.threading", SimpleNamespace(Thread=_inline_thread))
        construct = redis.Redis.__init__

        def construct_client(client, **options):
            construct(client, connection_pool=self._pool(options))
            client.auto_close_connection_pool = True

        monkeypatch.setattr(redis.Redis, "__init__", construct_client)
        monkeypatch.setattr(redis.Redis, "__del__", lambda _: None)

    def _pool(self, options):
        kept = ("host", "port", "username", "password", "decode_responses", "socket_timeout", "retry")
        return redis.ConnectionPool(
            connection_class=_Connection,
            network=self,
            protocol=2,
            **{name: options[name] for name in (*kept, "db", "driver_info") if name in options},
        )

    def _bulk_pool(self, options):
        return self._pool(connection_pool(options).connection_kwargs)

    def _ask_admin_port(self, address, path, body, *_):
        assert path in ("/status", "/members")
        if (node := self.node_at(address)) is None:
            raise ConnectionRefusedError
        if node.is_hung:
            raise TimeoutError
        status, answer = (
            self._change_members(node, json.loads(body)) if body else (200, node.enter(node.host.status))
        )
        return nullcontext(SimpleNamespace(status=status, read=lambda: json.dumps(answer)))

    def _change_members(self, node, body):
        outcomes = []
        operation = admin._parse_member_operation(body)
        group, accept_loss = body.get("keyspace", "default"), body.get("accept_loss", False)
        node.enter(node.host.administer, group, operation, outcomes.append, False, accept_loss)
        is_done = self.run_nodes(10, lambda: outcomes) and isinstance(outcomes[0], Done)
        return (200, {"done": True}) if is_done else (409, {"error": str(outcomes)})

    async def _key_id_of(self, member, settings, tls):
        node = self.node_at(member.peer)
        if node is None or node.is_hung or node.id != member.node or node.cluster_key.is_from_settings:
            return ""
        return node.cluster_key.text and key_id(node.cluster_key.text)


class _Connection(redis.Connection):
    """A client without a password is taken to have the certificate of `admin`."""

    node = None

    def __init__(self, network, **options):
        super().__init__(**options)
        self.network, self.user = network, b"" if self.password else b"admin"

    def connect(self):
        if self.node is not None:
            return
        if (node := self.network.nodes.get(self.host)) is None or self.host in self.network.hidden:
            raise redis.ConnectionError("Connection refused")
        if node.is_hung:
            self.network.run_nodes(HANDSHAKE_TIMEOUT_S)
            raise redis.TimeoutError("Timeout connecting to server")
        self.node, self.number = node, next(self.network.connection_numbers)
        encoding = "utf-8" if self.encoder.decode_responses else None
        self.replies = node.clients[self.number] = ReplyParser(encoding=encoding)
        node.enter(node.host.client_input.on_connect, self.number, "192.0.2.100:1", self.user)
        if self.password:
            self.send_command("AUTH", self.username, self.password)
            self.read_response()
        if self.db:
            self.send_command("SELECT", self.db)
            self.read_response()

    def disconnect(self, *_, **__):
        node, self.node = self.node, None
        if node is not None and node.is_alive:
            del node.clients[self.number]
            node.enter(node.host.client_input.on_disconnect, self.number)

    def __del__(self):
        """The garbage collector must not enter a node."""

    def send_packed_command(self, parts, check_health=True):
        self.connect()
        self.can_read()
        self.node.enter(self.node.host.client_input.on_chunks, {self.number: b"".join(parts)})

    def can_read(self, timeout=0):
        if not self.node.is_alive:
            raise redis.ConnectionError("Connection reset by peer")
        self.network.propagate()
        return self.network.run_nodes(timeout, self.replies.has_data) if timeout else self.replies.has_data()

    def read_response(self, *_, **__):
        while (reply := self.replies.take()) is INCOMPLETE:
            if not self.can_read(self.socket_timeout):
                raise redis.TimeoutError("Timeout reading from socket")
        if isinstance(reply, hiredis.ReplyError):
            raise redis.connection.DefaultParser.parse_error(str(reply))
        return reply
