"""A message reaches its peer whole and in the order of its stream, through every layer that cuts it."""

import random
from collections import defaultdict
from itertools import count

import pytest
from tests.support.boundaries import bytes_near, size_near

from comity.formats import frames
from comity.node.runtime import outgoing_frames
from comity.node.runtime.flow import link, window
from comity.node.runtime.flow.lanes import Lane
from comity.node.runtime.flow.reassembly import Reassembly
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.flow import KIND_MARK, KIND_PART, Mark, Part, Receipt
from comity.node.runtime.outgoing_frames import ENVELOPE_OVERHEAD_BYTES, pack_frames

STREAMS = [(group, kind) for group in (0, 1) for kind in (messages.KIND_CORE, messages.KIND_FORWARD)]


def through_the_wire(rng, envelopes, limit):
    """Pack messages into frames, split the large ones, and read the bytes in pieces of any size."""
    max_bytes, data = size_near(rng, limit + ENVELOPE_OVERHEAD_BYTES), b""
    for _, frame in pack_frames({2: envelopes}, max_bytes):
        size = sum(len(body) + ENVELOPE_OVERHEAD_BYTES for _, _, body in frame)
        assert len(frame) == 1 or (size <= max_bytes and len(frame) <= outgoing_frames.MAX_MESSAGES)
        is_large = len(frame) == 1 and len(frame[0][2]) > limit
        data += b"".join(frames.encode_parts(frame[0]) if is_large else frames.encode_frame_buffers(frame))
    parser, assembler, received = frames.FrameParser(), frames.MessageAssembler(1 << 20), []
    while data:
        cut = size_near(rng, 8, limit, len(data))
        for frame in parser.feed(data[:cut]):
            received += [(group, kind, bytes(body)) for group, kind, body in assembler.join(frame)]
        data = data[cut:]
    return received


@pytest.mark.parametrize("seed", range(12))
def test_frames_of_any_size_carry_exactly_their_messages(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(frames, "PART_BYTES", limit := rng.choice((1, 16, 256)))
    monkeypatch.setattr(outgoing_frames, "MAX_MESSAGES", most := rng.choice((1, 3, 1000)))
    for _ in range(10):
        count = size_near(rng, min(most, 5), least=1)
        sent = [(*rng.choice(STREAMS), bytes_near(rng, limit)) for _ in range(count)]
        assert through_the_wire(rng, sent, limit) == sent


@pytest.mark.parametrize("seed", range(12))
def test_streams_that_share_a_narrow_link_deliver_whole_messages_in_order(seed, monkeypatch):
    rng, serials = random.Random(seed), count()
    limit, loss = rng.choice((16, 64)), 0.4 * (seed % 2)
    for name in ("MIN_PART_BYTES", "MAX_PART_BYTES", "BULK_BYTES"):
        monkeypatch.setattr(link, name, limit)
    monkeypatch.setattr(link, "MAX_CONTROL_BYTES", 4)
    for name in ("MIN_WINDOW_BYTES", "INITIAL_WINDOW_BYTES", "LOCAL_WINDOW_BYTES", "MAX_WINDOW_BYTES"):
        monkeypatch.setattr(window, name, 4 * limit)
    lanes = (Lane.CLIENT, Lane.TRANSFER)
    sender = link.Link(0, lambda: (1, next(serials)), lambda envelope: lanes[envelope[0]], 1 << 30)
    joiner, sent, received, parts = Reassembly(), defaultdict(list), defaultdict(list), 0
    for now_ns in count(0, 1_000_000):
        if now_ns > 200_000_000 and not sender.waiting:
            break
        wire = []
        for _ in range(rng.randrange(3) if now_ns <= 200_000_000 else 0):
            sent[stream := rng.choice(STREAMS)].append(body := bytes_near(rng, limit))
            wire += [(*stream, body)] if sender.admit(now_ns, (*stream, body)) else []
        for group, kind, body in wire + [each for frame in sender.drain(now_ns) for each in frame]:
            if kind == KIND_MARK:
                sender.on_receipt(now_ns, Receipt(messages.decode(Mark, body).serial, now_ns))
            elif kind != KIND_PART:
                received[group, kind].append(body)
            elif rng.random() >= loss:
                part, parts = messages.decode(Part, body), parts + 1
                assert len(part.data) <= limit
                if (whole := joiner.add(now_ns, group, part)) is not None:
                    received[group, part.kind].append(whole)
    for stream, bodies in sent.items():
        remaining = iter(bodies)
        assert all(body in remaining for body in received[stream])
    assert parts > 10
    assert sender.queued_bytes == 0
    assert loss or (received, joiner.held_bytes) == (sent, 0)
