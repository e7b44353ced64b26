"""An excerpt describes the whole value exactly, however the value was stored."""

import msgspec
from tests.support.state_machines import Log, Replica

from comity.store.commands.excerpts import Fetched, encode_fetch
from comity.store.commands.migration import decode_give_reply
from comity.store.scripts.partial_rows import PartialRows
from comity.store.types.json.stored import length_of


def test_document_that_arrived_in_several_parts_of_one_entry_keeps_its_length(monkeypatch):
    monkeypatch.setattr("comity.store.commands.patches.LARGE_BYTES", 1)
    monkeypatch.setattr("comity.store.commands.migration.PART_BYTES", 1)
    text, source, target = b'"%b"' % (b"x" * 2_000_000), Replica(Log()), Replica(Log())
    source.run([b"JSON.SET", b"doc", b"$", text])
    parts = decode_give_reply(*source.run([b"COMITY.GIVE", b"doc"]))
    assert len(parts) > 2
    assert set(target.run(*parts)) == {b"+OK\r\n"}
    (reply,) = target.run(encode_fetch(1 << 30, 0, {b"doc": []}))
    (fetched,) = msgspec.msgpack.decode(reply.partition(b"\r\n")[2][:-2], type=list[Fetched])
    assert length_of(PartialRows(1 << 20).add_excerpt(fetched.excerpt)) == len(text)
