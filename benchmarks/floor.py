"""The floor: the least work that a replicated SET or GET needs in Python, as a bound for comity's speed.

Usage: python floor.py NODE DIRECTORY CLIENT_PORT PORT_OF_NODE_2 PORT_OF_NODE_3

Node 1 is always the leader, and serves clients. Nodes 2 and 3 listen for its connection.

The floor keeps what comity cannot omit. Writes are committed in groups, and every node checks a CRC and calls
fdatasync before it acknowledges one. A write is answered when it is durable on the leader and on one
follower, and applied. A GET is answered after a heartbeat round that began after it arrived. The commands of
a connection keep their order, and a node replays its log when it starts.

The floor is not a usable store. It has no elections, catch-up, compaction, storage engine, expiry, users,
limits or metrics, and no other commands.
"""

import argparse
import asyncio
import contextlib
import gc
import os
import struct
from collections import deque
from pathlib import Path

import hiredis
import msgspec
import uvloop
from crc32c import crc32c

HOST = "127.0.0.1"
HEADER = struct.Struct(">IIQQQ")
"""The length and CRC of a frame's entry (empty in a heartbeat), its index, the commit index and the round."""
ACK = struct.Struct(">QQ")
"""A follower's durable index, and the last heartbeat round that it received."""
PREALLOCATE_BYTES = 4 << 20
SETS, GETS = {b"SET", b"set"}, {b"GET", b"get"}

Command = list[bytes]
Frame = tuple[int, int, int, bytes]
"""The index, commit index, heartbeat round and entry."""
Batch = tuple[list[tuple["Client", int]], list[Command]]
"""The clients with their numbers of commands, and all those commands in the same order."""

encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(list[Command]).decode


def execute(state: dict[bytes, bytes], commands: list[Command]) -> list[bytes]:
    """Apply commands to the state, and return their replies."""
    replies = []
    for args in commands:
        if args[0] in SETS and len(args) == 3:
            state[args[1]] = args[2]
            replies.append(b"+OK\r\n")
        elif args[0] in GETS and len(args) == 2:
            value = state.get(args[1])
            replies.append(b"$-1\r\n" if value is None else b"$%d\r\n%b\r\n" % (len(value), value))
        else:
            replies.append(b"-ERR unknown command\r\n")
    return replies


def parse_frames(data: bytes) -> tuple[list[Frame], int]:
    """Return the complete, valid frames at the start of `data`, and the offset at which they end."""
    frames, offset = [], 0
    while len(data) - offset >= HEADER.size:
        length, crc, index, commit, heartbeat = HEADER.unpack_from(data, offset)
        entry = data[offset + HEADER.size : offset + HEADER.size + length]
        if len(entry) < length or crc32c(entry) != crc or not (index or heartbeat):
            break
        frames.append((index, commit, heartbeat, entry))
        offset += HEADER.size + length
    return frames, offset


class Log:
    """A node's write-ahead log. Opening it replays its entries into `state`."""

    def __init__(self, path: Path, state: dict[bytes, bytes]) -> None:
        self.fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        directory = os.open(path.parent, os.O_RDONLY)
        os.fsync(directory)
        os.close(directory)
        data = path.read_bytes()
        frames, self.end = parse_frames(data)
        self.size = len(data)
        self.last_index = max((frame[0] for frame in frames), default=0)
        for *_, entry in frames:
            if entry:
                execute(state, decode(entry))

    def append(self, data: bytes) -> None:
        """Write frames durably. The file grows in steps, as comity's does, so that a sync changes no
        metadata.
        """
        while self.end + len(data) > self.size:
            self.size += os.pwrite(self.fd, bytes(PREALLOCATE_BYTES), self.size)
            os.fdatasync(self.fd)
        if os.pwrite(self.fd, data, self.end) != len(data):
            raise OSError("short write to the log")
        os.fdatasync(self.fd)
        self.end += len(data)


class Follower(asyncio.Protocol):
    """A follower's end of the connection from the leader."""

    def __init__(self, log: Log, state: dict[bytes, bytes]) -> None:
        self.log, self.state = log, state
        self.unparsed = b""
        self.unapplied: deque[tuple[int, bytes]] = deque()

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.write = transport.write

    def data_received(self, data: bytes) -> None:
        data, log = self.unparsed + data, self.log
        frames, end = parse_frames(data)
        self.unparsed, last_index = data[end:], log.last_index
        if not frames:
            return
        for index, _, _, entry in frames:
            if entry:
                assert index == last_index + 1
                last_index = index
                self.unapplied.append((index, entry))
        if last_index > log.last_index:
            log.append(data[:end])
            log.last_index = last_index
        _, commit, heartbeat, _ = frames[-1]
        self.write(ACK.pack(last_index, heartbeat))
        while self.unapplied and self.unapplied[0][0] <= commit:
            execute(self.state, decode(self.unapplied.popleft()[1]))


class Peer(asyncio.Protocol):
    """The leader's end of the connection to a follower."""

    def __init__(self, leader: Leader) -> None:
        self.leader = leader
        self.unparsed = b""

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport, self.fd = transport, transport.get_extra_info("socket").fileno()

    def send(self, frame: bytes) -> None:
        """Write to the socket directly, because uvloop would wait until after the leader's own fdatasync."""
        if self.transport.is_closing():
            return
        if not self.transport.get_write_buffer_size():
            try:  # noqa: SIM105 (contextlib.suppress would add two calls to every frame)
                frame = frame[os.write(self.fd, frame) :]
            except OSError:
                pass
        if frame:
            self.transport.write(frame)

    def data_received(self, data: bytes) -> None:
        data = self.unparsed + data
        end = len(data) - len(data) % ACK.size
        self.unparsed = data[end:]
        if end:
            self.leader.on_ack(*ACK.unpack_from(data, end - ACK.size))


class Client(asyncio.Protocol):
    """A client connection. It has at most one pipeline in progress, which keeps its commands in order."""

    def __init__(self, leader: Leader) -> None:
        self.leader, self.reader, self.busy = leader, hiredis.Reader(), False

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.reader.feed(data)
        if not self.busy:
            self.submit()

    def submit(self) -> None:
        """Add the received commands to the next batch. Reads in a pipeline with writes go through the log."""
        leader, next_command, commands = self.leader, self.reader.gets, []
        batch = leader.next_reads
        while args := next_command():
            commands.append(args)
            if args[0] not in GETS:
                batch = leader.next_writes
        if commands:
            self.busy = True
            batch[0].append((self, len(commands)))
            batch[1].extend(commands)
            leader.schedule()


class Leader:
    """The leader, with at most one batch of writes and one batch of reads in progress."""

    def __init__(self, log: Log, state: dict[bytes, bytes]) -> None:
        self.log, self.state, self.loop = log, state, asyncio.get_running_loop()
        self.peers: list[Peer] = []
        self.next_writes: Batch = ([], [])
        self.next_reads: Batch = ([], [])
        self.writing: Batch | None = None
        self.reading: Batch | None = None
        self.commit, self.heartbeat, self.scheduled = log.last_index, 0, False

    def schedule(self) -> None:
        """Start the next batches once the event loop has read from all ready sockets."""
        if not self.scheduled:
            self.scheduled = True
            self.loop.call_soon(self.start_batches)

    def start_batches(self) -> None:
        """Send one frame with the next writes, a new heartbeat round for the next reads, or both."""
        self.scheduled, entry, new_round, log = False, b"", False, self.log
        if self.next_reads[0] and self.reading is None:
            self.reading, self.next_reads, new_round = self.next_reads, ([], []), True
            self.heartbeat += 1
        if self.next_writes[0] and self.writing is None:
            self.writing, self.next_writes = self.next_writes, ([], [])
            entry = encode(self.writing[1])
        if entry or new_round:
            index = log.last_index + bool(entry)
            frame = HEADER.pack(len(entry), crc32c(entry), index, self.commit, self.heartbeat) + entry
            for peer in self.peers:
                peer.send(frame)
            if entry:
                # This blocks while the followers write, so no ack is read before the entry is durable here.
                log.append(frame)
                log.last_index = index

    def on_ack(self, durable: int, heartbeat: int) -> None:
        """Answer the batches that one follower's ack completes. With the leader, that is a majority."""
        if self.writing is not None and durable == self.log.last_index:
            batch, self.writing, self.commit = self.writing, None, durable
            self.answer(batch)
        if self.reading is not None and heartbeat == self.heartbeat:
            batch, self.reading = self.reading, None
            self.answer(batch)
        if (self.next_writes[0] and self.writing is None) or (self.next_reads[0] and self.reading is None):
            self.schedule()

    def answer(self, batch: Batch) -> None:
        """Execute a batch, and send each client its replies."""
        replies, start = execute(self.state, batch[1]), 0
        for client, count in batch[0]:
            if not client.transport.is_closing():
                client.transport.write(
                    replies[start] if count == 1 else b"".join(replies[start : start + count])
                )
            start += count
            client.busy = False
            if client.reader.has_data():
                client.submit()


async def serve(node: int, directory: Path, ports: list[int]) -> None:
    """Run one node until it is killed."""
    loop = asyncio.get_running_loop()
    state: dict[bytes, bytes] = {}
    log = Log(directory / f"{node}.wal", state)
    gc.freeze()
    gc.set_threshold(10_000, 2, 250)
    if node > 1:
        server = await loop.create_server(lambda: Follower(log, state), HOST, ports[node - 1])
    else:
        leader = Leader(log, state)
        while len(leader.peers) < 2:
            with contextlib.suppress(OSError):
                _, peer = await loop.create_connection(
                    lambda: Peer(leader), HOST, ports[1 + len(leader.peers)]
                )
                leader.peers.append(peer)
            await asyncio.sleep(0.02)
        server = await loop.create_server(lambda: Client(leader), HOST, ports[0], backlog=1024)
    await server.serve_forever()


def main() -> None:
    """Parse the command line and run the node."""
    parser = argparse.ArgumentParser(description="One node of a minimal replicated store.")
    parser.add_argument("node", type=int, choices=(1, 2, 3))
    parser.add_argument("directory", type=Path)
    parser.add_argument("ports", type=int, nargs=3, help="the port for clients, and those of nodes 2 and 3")
    options = parser.parse_args()
    uvloop.run(serve(options.node, options.directory, options.ports))


if __name__ == "__main__":
    main()
