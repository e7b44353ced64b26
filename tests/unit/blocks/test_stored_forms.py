"""Programs store these states, tokens and placements, so every later release must accept them."""

import time

import pytest

from comity.blocks.crdts import LWWRegister, ORMap, ORSet, PNCounter
from comity.blocks.partitioners import ConsistentHashPartitioner, HashPartitioner
from comity.blocks.tokens import Claims, RevokedTokenError, TokenSigner

STATES = [
    (
        PNCounter,
        [("increment", 10), ("increment", -3)],
        7,
        "92a7636f756e74657281c400c40a9198070100040704c0c0",
    ),
    (
        LWWRegister,
        [("set", "é")],
        "é",
        "92a8726567697374657281c400c41891980701000200009302cf17979cfe362a0000c402c3a9c0",
    ),
    (
        ORSet,
        [("add", "a"), ("add", "b"), ("discard", "a")],
        frozenset({"b"}),
        "92a373657482c40161c40a9198070200020000c0c0c40162c41691980701000200009302cf17979cfe362a0000c400c0",
    ),
    (
        ORMap,
        [("set", "a", "1"), ("set", "b", "2"), ("discard", "a")],
        {"b": "2"},
        "92a36d617082c40161c40a9198070200020000c0c0c40162c41791980701000200009302cf17979cfe362a0000c40132c0",
    ),
]


@pytest.mark.parametrize(
    ("kind", "calls", "value", "state"), STATES, ids=["counter", "register", "set", "map"]
)
def test_state_is_written_and_read_as_released(kind, calls, value, state, monkeypatch):
    monkeypatch.setattr(time, "time_ns", lambda: 1_700_000_000 * 10**9)
    writer, reader = kind(7, sole_writer=True), kind(8)
    for method, *arguments in calls:
        getattr(writer, method)(*arguments)
    reader.merge(bytes.fromhex(state))
    assert (writer.state().hex(), reader.value) == (state, value)


def test_token_is_issued_and_verified_as_released(monkeypatch):
    claims = Claims("adä", "d1a9c7fc32c3c89f6b0e83621a86528a", 1060)
    token = (
        "comity_lMQEYWTDpNkgZDFhOWM3ZmMzMmMzYzg5ZjZiMGU4MzYyMWE4NjUyOGHOABAsoM4AD0JA"
        ".RDq_YkiWujEzPFbgv4Q2ymmJANQd25_emV4rl-f8qFE"
    )
    monkeypatch.setattr("secrets.token_hex", lambda _: claims.token_id)
    signer = TokenSigner("k" * 32, clock=lambda: 1000)
    assert signer.verify(token) == claims
    sharing = TokenSigner("k" * 32, clock=lambda: 1000, revocations={})
    sharing.revoke(token)
    with pytest.raises(RevokedTokenError):
        sharing.verify(token)
    monkeypatch.setattr("comity.blocks.tokens._IRREVOCABLE", claims.token_id[0])
    assert signer.issue("adä", 60) == token


@pytest.mark.parametrize(
    ("kind", "owners"),
    [(HashPartitioner, "cbbacbbaccbcaabcaabccbaa"), (ConsistentHashPartitioner, "accabbbbaacacacbcabbcbba")],
)
def test_keys_keep_their_owners(kind, owners):
    assert "".join(kind(["a", "b", "c"]).owner(f"user:{number}") for number in range(24)) == owners
