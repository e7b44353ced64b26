"""Reading in runs gives what reading key by key gives, wherever the chunks end and whatever is damaged."""

from random import Random

import pytest

from comity.formats.errors import FormatError
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.files import RdbFile
from comity.store.rdb.listpack import encode_listpack
from comity.store.rdb.reading import Reader
from comity.store.rdb.writing import string

PREFIXES = (b"\xfc" + bytes(range(8)), b"\xfc" + b"\xff" * 8, b"\xfd1234", b"\xf8\5", b"\xf9\xff", b"\xfe\3")
VALUES = (
    *((0, string(b"v" * size)) for size in (0, 63, 64, 300, 16_384)),
    (0, b"\xc1\1\2"),
    (0, b"\xc3\4\4\0a\x20\0"),
    (2, b"\2\1a\xc0\7"),
    (16, string(encode_listpack([b"field", 1]))),
    (23, string(encode_listpack([b"field", 1, 0]))),
)


def contents(chunks, in_runs):
    """Return the keys up to the first error, with that error, and the number of keys in runs."""
    found, count = [], 0
    try:
        for entry in RdbFile(FileReader(chunks)).entries(in_runs=in_runs):
            count += len(entry.run)
            alone = entry.key, entry.expires_ms, entry.dump, True
            if entry.dump and not entry.rdb_type:
                alone = *alone[:2], Reader(entry.dump[1:]).string(), False
            found += [(entry.database, *each) for each in entry.run or [alone]]
    except FormatError as error:
        found.append(str(error))
    return found, count


@pytest.mark.slow
def test_runs_have_the_same_keys_and_errors_as_entries():
    total = 0
    for random in map(Random, range(300)):
        data = bytearray(b"REDIS0012")
        for number, (kind, value) in enumerate(random.choices(VALUES, k=12)):
            data += b"".join(random.sample(PREFIXES, random.randrange(3)))
            data += b"%c%b%b" % (kind, string(b"key%d" % number), value)
        data += b"\xff" + bytes(8)
        if random.random() < 0.5:
            data[random.randrange(9, 100)] = random.randrange(256)
        size = random.choice((50, 333, len(data)))
        chunks = [bytes(data[at : at + size]) for at in range(0, len(data), size)]
        found, count = contents(chunks, in_runs=True)
        assert found == contents(chunks, in_runs=False)[0]
        total += count
    assert total > 1000
