"""Encryption at rest: the cipher, key rotation, and equivalence of the encrypted and plain storage
engines.
"""

import asyncio
import os
from itertools import count
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.security.ciphers import Cipher, WrongKeyError
from comity.server.encryption import DataKeys
from comity.store.engines import layout
from comity.store.engines.encrypted import EncryptedEngine
from comity.store.engines.memory import MemoryEngine

KEYS = {1: bytes(32)}
NAMES = bytes(range(64))


def cipher(keys: dict[int, bytes] | None = None, names: bytes = NAMES) -> Cipher:
    """Return a cipher with a fixed nonce seed, so that ciphertexts are reproducible."""
    return Cipher(keys or KEYS, names, b"startnow")


def test_decryption_needs_same_key_and_associated_data() -> None:
    encrypted = cipher().encrypt(b"a secret", b"here")
    assert b"secret" not in encrypted
    assert cipher().decrypt(encrypted, b"here") == b"a secret"
    for key, place in ((KEYS, b"there"), ({1: b"x" * 32}, b"here"), ({2: bytes(32)}, b"here")):
        with pytest.raises(WrongKeyError):
            cipher(key).decrypt(encrypted, place)
    with pytest.raises(WrongKeyError):
        cipher().decrypt(encrypted[:-1] + bytes((encrypted[-1] ^ 1,)), b"here")


def test_ciphertexts_differ_and_stay_readable_after_key_rotation() -> None:
    one = cipher()
    first, second = one.encrypt(b"same"), one.encrypt(b"same")
    assert first != second
    one.set_keys({**KEYS, 2: b"2" * 32})
    third = one.encrypt(b"same")
    assert third[1] == 2
    assert [one.decrypt(each) for each in (first, second, third)] == [b"same"] * 3


def test_name_encryption_is_deterministic_and_reversible() -> None:
    hidden = cipher().encrypt_name(b"customer:42")
    assert b"customer" not in hidden
    assert hidden == cipher().encrypt_name(b"customer:42")
    assert cipher().decrypt_name(hidden) == b"customer:42"
    with pytest.raises(WrongKeyError):
        cipher(names=bytes(64)).decrypt_name(hidden)


PREFIX = layout.generation_prefix(1, 1)
names = st.binary(max_size=3)
cells = names.map(lambda key: layout.family_prefix(PREFIX, layout.FAMILY_CELLS) + b"\0" * 7 + key[:1] + key)
expiring = st.builds(
    lambda ms, key: layout.expiry_key(layout.family_prefix(PREFIX, layout.FAMILY_EXPIRY), ms, key),
    st.integers(0, 2),
    names,
)
rows = st.integers(0, 5).map(lambda n: layout.row_key(layout.family_prefix(PREFIX, layout.FAMILY_ROWS), n))
places = cells | expiring | rows
ends = places | places.map(lambda place: place + b"\0") | st.just(PREFIX) | st.just(layout.prefix_end(PREFIX))


@pytest.mark.slow
@given(
    st.lists(st.tuples(places, st.none() | st.binary(max_size=3)), max_size=30), st.lists(places), ends, ends
)
def test_encrypted_engine_behaves_like_plain_engine(
    puts: list[tuple[bytes, bytes | None]], keys: list[bytes], start: bytes, end: bytes
) -> None:
    plain, below = MemoryEngine(), MemoryEngine()
    encrypted = EncryptedEngine(below, cipher())
    for half in (puts[::2], puts[1::2]):
        plain.write(half)
        encrypted.write(half)
        view = encrypted.view()
        for reader in (encrypted, view):
            assert [reader.get(key) for key in keys] == plain.get_many(keys)
            assert list(reader.scan(start, end)) == list(plain.scan(start, end))
        assert encrypted.get_many(keys) == plain.get_many(keys)


def test_scan_decrypts_keys_that_expire_together_with_the_empty_key() -> None:
    encrypted = EncryptedEngine(MemoryEngine(), cipher())
    family = layout.family_prefix(PREFIX, layout.FAMILY_EXPIRY)
    puts = [(layout.expiry_key(family, 5, key), b"") for key in (b"", b"\0", b"other")]
    encrypted.write(puts)
    assert list(encrypted.scan(family, layout.prefix_end(family))) == puts


def test_keys_with_same_expiry_scan_in_order_repeatedly() -> None:
    plain, encrypted = MemoryEngine(), EncryptedEngine(MemoryEngine(), cipher())
    family = layout.family_prefix(PREFIX, layout.FAMILY_EXPIRY)
    puts = [(layout.expiry_key(family, 5, b"%d" % number), b"") for number in range(1000)]
    puts.append((layout.expiry_key(family, 6, b"later"), b""))
    for engine in (plain, encrypted):
        engine.write(puts)
    for start in (family, puts[500][0], puts[999][0] + b"\0"):
        for _ in range(2):
            assert list(encrypted.scan(start, layout.prefix_end(family))) == list(
                plain.scan(start, layout.prefix_end(family))
            )
    encrypted.write([(puts[7][0], None)])
    assert puts[7] not in list(encrypted.scan(family, layout.prefix_end(family)))


def test_encryption_continues_after_nonce_counter_overflow() -> None:
    """No nonce is reused after the overflow."""
    many = cipher()
    before = many.encrypt(b"value")
    many._nonce_counter = count((1 << 32) - 1)
    encrypted = [many.encrypt(b"value") for _ in range(3)]
    assert len({before, *encrypted}) == 4
    assert {cipher().decrypt(each) for each in encrypted} == {b"value"}


def test_running_node_reloads_rotated_data_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """New writes use the rotated data key. A key file that the node cannot decrypt is ignored."""
    monkeypatch.setattr("comity.server.encryption.POLL_INTERVAL_S", 0.001)
    for name, key in (("one", "ab" * 32), ("two", "cd" * 32)):
        (tmp_path / name).write_text(key)
    source = f"file:{tmp_path / 'one'}"

    async def run() -> None:
        running = DataKeys(str(tmp_path), source, created=True)
        cipher = running.cipher()
        events: asyncio.Queue[str] = asyncio.Queue()
        watching = asyncio.create_task(running.watch(lambda text, **_: events.put_nowait(text)))
        await asyncio.sleep(0)
        assert cipher.encrypt(b"value")[1] == 1
        written_ns = Path(running.path).stat().st_mtime_ns
        DataKeys(str(tmp_path), source, created=False).rotate()
        os.utime(running.path, ns=(written_ns, written_ns))  # A file system's clock is coarse.
        assert await asyncio.wait_for(events.get(), 10) == "data keys taken up"
        assert cipher.encrypt(b"value")[1] == 2
        DataKeys(str(tmp_path), source, created=False).rotate(f"file:{tmp_path / 'two'}")
        assert "not open to this node's key" in await asyncio.wait_for(events.get(), 10)
        assert cipher.encrypt(b"value")[1] == 2
        watching.cancel()

    asyncio.run(run())
