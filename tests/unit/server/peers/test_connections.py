"""Peer connections: authentication, message delivery and reconnection."""

import asyncio
import contextlib
import random
import select
import socket
import time
from typing import Any

import pytest
from tests.support.peer_ports import KEY, Node, run
from tests.support.waiting import async_until

from comity.chaos.ports import free_ports
from comity.formats.frames import FrameParser, Message, encode_frame
from comity.formats.handshake import (
    DIALLER,
    MAX_HANDSHAKE_BYTES,
    Hello,
    decode_challenge,
    decode_proof,
    decode_rejection,
    encode_hello,
    encode_proof,
    prove,
)
from comity.formats.versions import SUPPORTED, Formats
from comity.observe.log import level_of
from comity.server.peers import client as peer_client
from comity.server.peers import server as peer_server
from comity.server.peers.client import PeerLink


class RawPeer:
    """A raw connection to a peer port, for sending arbitrary handshakes."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.parser = FrameParser(MAX_HANDSHAKE_BYTES)

    async def dial(self) -> RawPeer:
        host, _, port = self.node.address.rpartition(":")
        self.reader, self.writer = await asyncio.open_connection(host, int(port))
        return self

    async def frame(self) -> list[Message]:
        """Return the messages of the next frame, or an empty list if the connection is closed."""
        while data := await self.reader.read(1 << 16):
            if frames := self.parser.feed(data):
                return frames[0]
        return []

    async def greet(self, hello: Hello) -> Any:
        self.writer.write(encode_hello(hello))
        return decode_challenge(await self.frame())


def hello_of(number: int, **fields: Any) -> Hello:
    return Hello(**{"cluster": "test", "node": number, "incarnation": 1, "nonce": b"n" * 16, **fields})


# -- nodes


@pytest.mark.parametrize("keys", [("", ""), (KEY, KEY), (KEY, ""), ("", KEY)])
def test_listed_nodes_connect_with_or_without_cluster_key(
    keys: tuple[str, str],
) -> None:
    async def body() -> None:
        one, two = Node(1, keys[0]), Node(2, keys[1])
        one.add_peers(two)
        two.add_peers(one)
        await async_until(lambda: one.peers.up and two.peers.up)
        one.port.send([(2, [(7, 1, b"a")])])
        two.port.send([(1, [(7, 1, b"b")])])
        await async_until(lambda: one.peers.received and two.peers.received)
        assert one.peers.received == [(2, [(7, 1, b"b")])]
        assert two.peers.received == [(1, [(7, 1, b"a")])]
        # Frames keep their order, even when the socket fills up.
        frames = [[(7, 1, bytes([number]) * 60_000)] for number in range(250)]
        for frame in frames:
            one.port.broadcast([2], *frame)
        await async_until(lambda: len(two.peers.received) == 251)
        assert [frame for _, frame in two.peers.received[1:]] == frames

    run(body)


def test_late_handshake_of_a_stall_notice_shows_no_less_than_the_link_has_announced_since() -> None:
    async def body() -> None:
        one, two = Node(1, KEY), Node(2, KEY)
        one.peers.progress = 7
        one.add_peers(two)
        await async_until(lambda: one.peers.up)
        notice = asyncio.ensure_future(one.port.links[2].send_detached(encode_frame([(0, 1, b"stall")])))
        await asyncio.sleep(0)
        one.peers.progress = 1000  # The disk works again.
        await notice
        of_link, of_notice = two.peers.shown_progress
        assert of_link == 7
        assert of_notice >= 1000

    run(body)


def test_frames_of_several_groups_share_a_turn_and_keep_their_order() -> None:
    async def body() -> None:
        one, two = Node(1, KEY), Node(2, KEY)
        one.add_peers(two)
        await async_until(lambda: one.peers.up)
        (inbound,) = two.port.inbound
        sent, rng = [], random.Random(0)

        async def read_in_one_iteration(*reads: list[int]) -> None:
            for groups in reads:
                frames = [[(group, 1, rng.randbytes(rng.choice((4, 90))))] for group in groups]
                sent.extend(message for (message,) in frames)
                inbound.data_received(b"".join(map(encode_frame, frames)))
            await asyncio.sleep(0)
            assert [message for _, frame in two.peers.received for message in frame] == sent

        await read_in_one_iteration([1], [2], [3])
        await read_in_one_iteration([1])
        assert two.peers.frames_by_turn == [3], "a frame that arrives alone takes the fast path"
        for _ in range(500):
            turns = len(two.peers.frames_by_turn)
            reads = [
                rng.choices((0, 1, 2), (1, 12, 1), k=rng.randint(1, 2)) for _ in range(rng.randint(1, 3))
            ]
            await read_in_one_iteration(*reads)
            assert len(two.peers.frames_by_turn) <= turns + 1

    run(body)


def test_frame_leaves_before_the_event_loop_runs_again() -> None:
    """The driver blocks in an fsync, or in a long command, right after it has sent its frames."""

    async def body() -> None:
        one, two = Node(1, KEY), Node(2, KEY)
        one.add_peers(two)
        await async_until(lambda: one.peers.up)
        (inbound,) = two.port.inbound
        one.port.broadcast([2], (7, 1, b"a"))
        assert select.select([inbound.transport.get_extra_info("socket")], [], [], 5)[0]

    run(body)


def test_unlisted_node_with_cluster_key_is_accepted() -> None:
    async def body() -> None:
        old, new = Node(1, KEY), Node(4, KEY)
        new.add_peers(old)
        await async_until(lambda: new.peers.up)

    run(body)


def test_accepted_link_is_closed_with_the_reason_when_the_peer_is_rejected_later() -> None:
    async def body() -> None:
        one, two = Node(1, "k" * 32), Node(2, "k" * 32)
        two.add_peers(one)
        await async_until(lambda: two.peers.up)
        one.peers.rejected[2] = "it has no invitation"
        two.port.send([(1, [(0, 0, b"")])])
        await async_until(lambda: two.peers.rejections.get(1) == "it has no invitation")

    run(body)


def test_different_cluster_key_is_rejected_with_advice() -> None:
    async def body() -> None:
        one, two = Node(1, KEY), Node(2, KEY[::-1])
        one.add_peers(two)
        two.add_peers(one)
        await async_until(lambda: 2 in one.peers.rejections)
        assert "different cluster key than node 2, and may belong to another" in one.peers.rejections[2]
        assert not one.peers.up

    run(body)


def test_configured_key_is_required_in_both_directions() -> None:
    async def body() -> None:
        careful, other = Node(1, KEY, given=True), Node(2)
        careful.add_peers(other)
        other.add_peers(careful)
        await async_until(lambda: 2 in careful.peers.rejections and 1 in other.peers.rejections)
        assert "start it with --cluster-key-file" in careful.peers.rejections[2]
        assert "start it with --cluster-key-file" in other.peers.rejections[1]

    run(body)


def test_node_that_cannot_read_cluster_format_is_rejected_with_advice() -> None:
    async def body() -> None:
        newer, older = Node(1), Node(2, formats=Formats(1, 1))
        newer.peers.format = 2
        newer.add_peers(older)
        older.add_peers(newer)
        await async_until(lambda: 2 in newer.peers.rejections and 1 in older.peers.rejections)
        expected = "the cluster has format 2, and node 2 reads format 1; start a newer version of comity"
        assert newer.peers.rejections[2] == older.peers.rejections[1] == expected
        assert not newer.peers.up
        assert not older.peers.up

    run(body)


def test_wrong_node_at_address_is_rejected() -> None:
    async def body() -> None:
        one, three = Node(1), Node(3)
        one.port.set_peers({2: three.address})
        await async_until(lambda: one.peers.rejections.get(2))
        assert one.peers.rejections[2] == "that address belongs to node 3"

    run(body)


def test_configured_address_is_tried_when_membership_address_is_wrong() -> None:
    async def body() -> None:
        one, two, three = Node(1), Node(2), Node(3)
        one.port.auth.configured_addresses = {2: two.address}
        two.add_peers(one)
        one.port.set_peers({2: three.address})
        await async_until(lambda: one.peers.up)

    run(body)


@pytest.mark.slow
def test_node_that_once_presented_key_is_rejected_without_it() -> None:
    async def body() -> None:
        one, two = Node(1, KEY, directory="d1"), Node(2, KEY, directory="d2")
        one.add_peers(two)
        two.add_peers(one)
        await async_until(lambda: one.port.auth.authenticated and two.port.auth.authenticated)
        two.port.shut_down()
        impostor = Node(2)
        impostor.add_peers(one)
        one.add_peers(impostor)
        await async_until(lambda: 1 in impostor.peers.rejections and 2 in one.peers.rejections)
        assert "no longer presents the cluster key" in impostor.peers.rejections[1]
        assert "no longer presents the cluster key" in one.peers.rejections[2]
        one.peers.rejection_reason = "it has lost its directory"
        await async_until(lambda: impostor.peers.rejections[1] == "it has lost its directory")

    run(body)


# -- unauthenticated connections


@pytest.mark.parametrize("key", ["", KEY])
def test_impersonation_is_detected_by_calling_back_the_claimed_node(key: str) -> None:
    async def body() -> None:
        one, two = Node(1, key), Node(2, key)
        one.add_peers(two)
        two.add_peers(one)
        await async_until(lambda: one.peers.up and two.peers.up)
        raw_peer = await RawPeer(one).dial()
        await raw_peer.greet(hello_of(2))
        raw_peer.writer.write(encode_proof(b""))
        reason = decode_rejection(await raw_peer.frame())
        assert "node 2 at " in reason
        assert "did not send this handshake" in reason
        assert await raw_peer.frame() == []
        assert one.peers.received == []

    run(body)


def test_proof_cannot_be_replayed_for_another_challenge() -> None:
    async def body() -> None:
        one = Node(1, KEY)
        hello = hello_of(2)
        first, second = await RawPeer(one).dial(), await RawPeer(one).dial()
        challenge = await first.greet(hello)
        await second.greet(hello)
        proof = encode_proof(prove(KEY.encode(), DIALLER, hello, challenge))
        second.writer.write(proof)
        assert "has a different cluster key" in decode_rejection(await second.frame())
        first.writer.write(proof)
        assert decode_proof(await first.frame())

    run(body)


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (encode_hello(hello_of(2, cluster="other")), "this is cluster 'test', not 'other'"),
        (encode_hello(hello_of(1)), "this is node 1 itself"),
        (encode_hello(hello_of(2)) * 2, "did not authenticate"),
        (encode_hello(hello_of(0)), "node IDs start at 1"),
        (encode_hello(hello_of(2)) + encode_proof(b""), "has no address for it"),
        (encode_hello(hello_of(2)) + encode_proof(b"") * 2, "unexpected handshake message"),
        (encode_frame([(0, 0, b"")]), "did not start with a handshake"),
        (encode_frame([(0, 0, bytes(2 * MAX_HANDSHAKE_BYTES))])[:8], "is over the limit of 1024"),
        (b"GET / HTTP/1.1\r\n\r\n", "is over the limit of 1024"),
    ],
)
def test_invalid_handshake_is_rejected_with_reason(sent: bytes, reason: str) -> None:
    async def body() -> None:
        one = Node(1)
        raw_peer = await RawPeer(one).dial()
        raw_peer.writer.write(sent)
        await async_until(one.last_rejection)
        assert reason in one.last_rejection()
        while await raw_peer.frame():
            pass
        assert one.peers.received == []

    run(body)


def test_idle_unauthenticated_connections_do_not_block_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_server, "HANDSHAKE_TIMEOUT_S", 60.0)

    async def body() -> None:
        one, two = Node(1, KEY), Node(2, KEY)
        silent = [await RawPeer(one).dial() for _ in range(3 * peer_server.MAX_UNAUTHENTICATED_CONNECTIONS)]
        two.add_peers(one)
        await async_until(lambda: two.peers.up)
        assert len(one.port.unauthenticated_connections) <= peer_server.MAX_UNAUTHENTICATED_CONNECTIONS
        assert await silent[0].frame() == []

    run(body)


def test_idle_connection_is_closed_after_handshake_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_server, "HANDSHAKE_TIMEOUT_S", 0.05)

    async def body() -> None:
        raw_peer = await RawPeer(Node(1)).dial()
        async with asyncio.timeout(5):
            with contextlib.suppress(ConnectionResetError):
                assert await raw_peer.frame() == []

    run(body)


# -- message delivery and reconnection


def test_frame_with_many_messages_is_delivered_in_ordered_batches() -> None:
    async def body() -> None:
        one, two = Node(1, KEY), Node(2, KEY)
        two.add_peers(one)
        await async_until(lambda: two.peers.up)
        many = [(1, 0, b"%d" % number) for number in range(3 * peer_server.MAX_MESSAGES_PER_STEP)]
        two.port.send([(1, many)])
        two.port.send([(1, [(1, 0, b"last")])])
        await async_until(lambda: len(one.peers.received) > 3)
        assert [message for _, messages in one.peers.received for message in messages] == [
            *many,
            (1, 0, b"last"),
        ]
        assert max(len(messages) for _, messages in one.peers.received) == peer_server.MAX_MESSAGES_PER_STEP

    run(body)


@pytest.mark.slow
def test_small_message_overtakes_large_ones_which_stay_in_order() -> None:
    async def body() -> None:
        one, two = Node(1, KEY), Node(2, KEY)
        two.add_peers(one)
        await async_until(lambda: two.peers.up)
        first, second = bytes(range(256)) * 200_000, b"second" * 500_000
        two.port.send([(1, [(0, 7, first)])])
        two.port.send([(1, [(0, 8, second)])])
        two.port.send([(1, [(0, 1, b"heartbeat")])])
        await async_until(lambda: len(one.peers.received) == 3)
        assert one.peers.received == [
            (2, [(0, 1, b"heartbeat")]),
            (2, [(0, 7, first)]),
            (2, [(0, 8, second)]),
        ]

    run(body)


@pytest.mark.slow
def test_messages_queued_behind_large_one_are_dropped_over_buffer_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body() -> None:
        monkeypatch.setattr(peer_client, "MAX_LARGE_QUEUE_BYTES", 5 << 20)
        one, two = Node(1, KEY), Node(2, KEY)
        two.add_peers(one)
        await async_until(lambda: two.peers.up)
        for number in range(4):
            two.port.send([(1, [(number, 7, b"x" * (2 << 20))])])
        assert two.port.auth.frames_dropped == 2
        await async_until(lambda: len(one.peers.received) == 2)
        two.port.send([(1, [(9, 7, b"x" * (50 << 20))])])
        await async_until(lambda: len(one.peers.received) == 3)
        assert [messages[0][0] for _, messages in one.peers.received] == [0, 1, 9]

    run(body)


@pytest.mark.slow
def test_reconnect_backs_off_when_peer_closes_every_connection() -> None:
    async def body() -> None:
        dialled = 0

        async def accept(reader: Any, writer: Any) -> None:
            nonlocal dialled
            dialled += 1
            writer.close()

        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        number = server.sockets[0].getsockname()[1]
        began_s = time.monotonic()
        Node(1).port.set_peers({2: f"127.0.0.1:{number}"})
        await async_until(lambda: dialled >= 8)
        server.close()
        assert time.monotonic() - began_s > 14 * peer_client.FIRST_RETRY_S, "the seven pauses must grow"

    run(body)


def test_inbound_connection_triggers_immediate_reconnect(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body() -> None:
        address = f"127.0.0.1:{free_ports(1)[0]}"
        one = Node(1, KEY)
        one.peers.up.add(2)
        monkeypatch.setattr(peer_client, "FIRST_RETRY_S", 60.0)
        one.port.set_peers({2: address})
        await async_until(lambda: not one.peers.up)
        two = Node(2, KEY, address=address)
        two.add_peers(one)
        await async_until(lambda: one.peers.up and two.peers.up)

    run(body)


def test_internal_error_while_dialling_is_logged_and_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = 0
    connect = PeerLink._connect

    async def breaks_at_first(link: PeerLink, address: str) -> float:
        nonlocal attempts
        attempts += 1
        if attempts < 3:
            raise KeyError("a defect")
        return await connect(link, address)

    monkeypatch.setattr(PeerLink, "_connect", breaks_at_first)

    async def body() -> None:
        one, two = Node(1, KEY), Node(2, KEY)
        one.add_peers(two)
        await async_until(lambda: one.peers.up)
        assert [event for event, _ in one.logged] == ["link failed"] * 2

    run(body)


def test_connection_established_after_abort_is_closed() -> None:
    async def body() -> None:
        one, two = Node(1), Node(2)
        outbound = peer_client.Outbound(one.port.auth, 2, hello_of(1))
        outbound.abort()
        host, _, port = two.address.rpartition(":")
        await asyncio.get_running_loop().create_connection(lambda: outbound, host, int(port))
        await async_until(outbound.lost.done)
        await async_until(lambda: not two.port.inbound)

    run(body)


def test_connection_refused_is_reported_with_link_down() -> None:
    async def body() -> None:
        args: list[tuple[int, bool]] = []
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            one = Node(1)
            one.peers.link_down = lambda peer, refused: args.append((peer, refused))  # type: ignore[method-assign]
            one.port.set_peers({2: f"127.0.0.1:{free.getsockname()[1]}"})
            await async_until(lambda: args)
        assert args[0] == (2, True)

    run(body)


@pytest.mark.parametrize("steps", range(6))
def test_closed_link_stops_dialling_despite_concurrent_retry(steps: int) -> None:
    async def body() -> None:
        node = Node(1)
        node.peers.up.add(2)
        link = PeerLink(node.port.auth, 2, f"127.0.0.1:{free_ports(1)[0]}")
        await async_until(
            lambda: not node.peers.up
        )  # The connection was refused, so the link is waiting to retry.
        link.retry_now()
        for _ in range(steps):
            await asyncio.sleep(0)
        link.close()
        await asyncio.wait({link._task}, timeout=10)
        assert link._task.done()

    run(body)


def test_repeated_rejection_is_logged_once_per_reason() -> None:
    async def body() -> None:
        node = Node(1)
        for reason in ("not yet", "not yet", "never", "never"):
            node.port.auth.on_rejected(2, reason)
        node.port.auth.on_link_up(2, SUPPORTED)
        node.port.auth.on_rejected(2, "never")
        assert [fields["reason"] for _, fields in node.logged] == ["not yet", "never", "never"]

    run(body)


def test_message_sent_as_link_breaks_is_dropped_without_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body() -> None:
        one, two = Node(1, KEY), Node(2, KEY)
        one.add_peers(two)
        link = one.port.links[2]
        await async_until(lambda: link.transport)
        lost = peer_client.Outbound.connection_lost
        dropped: list[int | Exception] = []

        def send() -> None:
            try:
                one.port.send([(2, [(0, 0, b"x")])])
                link.send_large([(0, 0, b"x")])
                dropped.append(one.port.auth.frames_dropped)
            except RuntimeError as error:
                dropped.append(error)

        def losing(outbound: peer_client.Outbound, exc: Exception | None) -> None:
            # Send before the link's task notices the disconnect.
            asyncio.get_running_loop().call_soon(send)
            lost(outbound, exc)

        monkeypatch.setattr(peer_client.Outbound, "connection_lost", losing)
        assert link.transport is not None
        link.transport.abort()
        await async_until(lambda: dropped)
        assert dropped == [2]

    run(body)


def test_a_node_that_waits_to_be_added_is_no_warning_but_a_wrong_key_is() -> None:
    def levels(node: Node) -> set[str]:
        return {level_of(event, fields) for event, fields in node.logged}

    async def body() -> None:
        member, newcomer, foreign = Node(1, KEY), Node(4), Node(5, KEY[::-1])
        newcomer.add_peers(member)
        await async_until(lambda: newcomer.peers.rejections)
        assert levels(member) == levels(newcomer) == {"info"}
        foreign.add_peers(member)
        await async_until(lambda: foreign.peers.rejections)
        assert "warning" in levels(member)
        assert levels(foreign) == {"warning"}

    run(body)


@pytest.mark.parametrize("answer", [b"", b"\0"])
def test_closed_connection_is_a_rejection_only_if_the_peer_has_sent_a_byte(answer: bytes) -> None:
    """A TCP proxy accepts a connection for a dead node, and then closes it."""

    async def close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(MAX_HANDSHAKE_BYTES)
        writer.write(answer)
        writer.close()

    async def body() -> None:
        async with await asyncio.start_server(close, "127.0.0.1", 0) as proxy:
            one = Node(1)
            one.port.set_peers({2: f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"})
            await async_until(lambda: one.logged)
            one.port.set_peers({})
        assert bool(one.peers.rejections) == bool(answer)
        assert one.logged[0][0] == ("peer refused the link" if answer else "peer cannot be reached")

    run(body)
