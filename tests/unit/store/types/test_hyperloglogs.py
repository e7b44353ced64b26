"""The quick ways to read a HyperLogLog agree with decoding it run by run."""

import random

import pytest
from tests.support.replies import parse_reply
from tests.support.state_machines import Log, Replica, words

from comity.store.errors import CommandError
from comity.store.limits import StoreLimits
from comity.store.types.strings import hyperloglogs, sparse_registers
from comity.store.types.strings.sparse_registers import EMPTY, MAX_VALUE, REGISTERS, SparseRegisters


def decoded(data):
    """The reference model: return the registers of sparse data, however many there are."""
    registers, rest = bytearray(), iter(data)
    for byte in rest:
        if byte & 0x80:
            registers += bytes([(byte >> 2 & 31) + 1]) * ((byte & 3) + 1)
        else:
            registers += bytes(((byte & 63) << 8 | next(rest, 0) if byte & 0x40 else byte) + 1)
    return registers


def generated_runs(rng):
    """Return sparse data in any spelling. About half are corrupt, some by what a 16-bit total would hide."""
    runs = [
        rng.choice([bytes([rng.randrange(64)]), bytes([rng.randrange(128, 256)]), b"@" + rng.randbytes(1)])
        for _ in range(rng.randrange(60))
    ]
    missing = REGISTERS - len(decoded(b"".join(runs))) + rng.choice([0, 0, 0, 0, 0, 1, -1, 65535, 65536])
    while missing:
        missing -= (length := min(missing, rng.choice([REGISTERS, 257, 5000])))
        runs.append((0x3FFF + length).to_bytes(2))
    rng.shuffle(runs)
    data = b"".join(runs)
    return data[:-1] if rng.random() < 0.2 else data


def test_sparse_registers_are_those_of_the_runs_or_are_refused():
    rng, valid = random.Random(0), 0
    for data in [EMPTY * 5, b"\x7f\xfe\x40", *(generated_runs(rng) for _ in range(600))]:
        if len(expected := decoded(data)) != REGISTERS:
            with pytest.raises(CommandError):
                SparseRegisters(data)
            continue
        valid += 1
        sparse = SparseRegisters(data)
        for index in (0, REGISTERS - 1, rng.randrange(REGISTERS)):
            assert sparse.get(index) == expected[index]
            expected[index] = rng.randint(1, MAX_VALUE)
            assert sparse.put(index, expected[index], 3000)
        assert sparse.unpack() == decoded(sparse.data) == expected
        assert sparse.histogram() == [expected.count(value) for value in range(MAX_VALUE + 1)]
    assert 200 < valid < 400


def test_count_follows_every_change_and_remembers_a_bounded_number(monkeypatch):
    monkeypatch.setattr(hyperloglogs, "MAX_KNOWN_COUNTS", 5)
    monkeypatch.setattr(hyperloglogs, "_known_counts", {})
    hyperloglogs._count.cache_clear()
    replica, encodings = Replica(Log(), limits=StoreLimits()), set()
    for step in range(30):
        add = words("PFADD h " + " ".join(f"{step}:{n}" for n in range(step * 8)))
        replies = replica.run(add, words("PFCOUNT h"), words("PFCOUNT h h"), words("GET h"))
        _, first, again, data = map(parse_reply, replies)
        assert first == again == hyperloglogs.estimate(hyperloglogs.checked_registers(data))
        assert 0 < len(hyperloglogs._known_counts) <= 5
        encodings.add(data[4])
    assert encodings == {hyperloglogs.SPARSE, hyperloglogs.DENSE}


@pytest.mark.parametrize("kinds", ["dd", "ds", "sd", "ss", "dsds"])
def test_union_of_dense_and_sparse_keys_has_the_maximum_of_each_register(kinds):
    rng, replica, sources = random.Random(0), Replica(Log(), limits=StoreLimits()), []
    for key, kind in enumerate(kinds):
        if kind == "d":
            registers = bytearray(rng.choices(range(hyperloglogs.MAX_RANK + 1), k=REGISTERS))
            replica.run([b"SET", b"%d" % key, hyperloglogs._encode_dense(registers)])
        else:
            replica.run(words(f"PFADD {key} " + " ".join(str(rng.random()) for _ in range(300))))
        sources.append(hyperloglogs.checked_registers(parse_reply(replica.run(words(f"GET {key}"))[0])))
    keys, expected = " ".join(map(str, range(len(kinds)))), bytearray(map(max, *sources))
    replies = replica.run(words(f"PFCOUNT {keys}"), words(f"PFMERGE {keys}"), words("GET 0"))
    count, _, merged = map(parse_reply, replies)
    assert hyperloglogs.checked_registers(merged) == expected
    assert count == hyperloglogs._estimate_from([*map(expected.count, range(hyperloglogs.MAX_RANK + 1))])


@pytest.mark.parametrize("command", ["PFCOUNT h", "PFCOUNT h other", "PFMERGE other h"])
def test_dense_register_is_corrupt_exactly_above_the_highest_rank(command):
    replica = Replica(Log(), limits=StoreLimits())
    for value in range(64):
        registers = bytearray(REGISTERS)
        registers[value * 260] = value
        _, reply = replica.run([b"SET", b"h", hyperloglogs._encode_dense(registers)], words(command))
        assert reply.startswith(b"-INVALIDOBJ") == (value > hyperloglogs.MAX_RANK)


def test_remembered_runs_are_bounded_and_those_of_their_strings(monkeypatch):
    monkeypatch.setattr(sparse_registers, "MAX_KNOWN_STRINGS", 5)
    monkeypatch.setattr(sparse_registers, "_known_ends", known := {})
    rng, strings = random.Random(0), [EMPTY]
    for _ in range(300):
        sparse = SparseRegisters(rng.choice(strings[-4:]))
        sparse.put(rng.choice([rng.randrange(12), rng.randrange(REGISTERS)]), rng.randint(1, 2), 3000)
        if rng.random() < 0.8:
            strings.append(sparse.save())
        assert 0 < len(known) <= 5
        for data, ends in known.items():
            assert ends == sparse_registers._running_totals(sparse_registers._length_words(data))
    SparseRegisters(too_long := bytes(REGISTERS))
    assert too_long not in known
