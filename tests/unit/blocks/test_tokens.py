"""Signed tokens are valid only unchanged, with their key, and until they expire or are revoked."""

import pickle
import random
import shelve
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from itertools import product

import pytest
import redis.asyncio

import comity
from comity.blocks import (
    AuthService,
    ExpiredTokenError,
    ForgedTokenError,
    InvalidTokenError,
    RevokedTokenError,
    SimulatedCluster,
    TokenSigner,
)

KEY = "secret" * 6


def signer(now_s, key="k" * 32):
    return TokenSigner(key, clock=lambda: now_s)


def test_token_of_longest_user_is_valid_until_expiry_plus_skew():
    token = signer(1000).issue("u" * 512, 60)
    assert signer(1065).verify(token).expires_s == 1060
    with pytest.raises(InvalidTokenError):
        signer(1066).verify(token)


@pytest.mark.parametrize("token", [None, "", "\ud800", "foreign", "cut"], ids=ascii)
def test_invalid_token_is_rejected(token):
    made = {"foreign": signer(0, "x" * 32).issue("ada"), "cut": signer(0).issue("ada")[:-1]}
    with pytest.raises(ForgedTokenError):
        signer(0).verify(made.get(token, token))


@pytest.mark.parametrize("seed", range(3))
def test_services_that_share_revocations_follow_the_model(seed):
    rng, now, shared = random.Random(seed), 0, {}
    options = {"clock": lambda: now, "revocations": shared}
    leeways = {AuthService(KEY, **options): 0, TokenSigner(KEY, **options): 5}
    expiry, revoked, seen = {}, set(), set()
    for _ in range(400):
        service, leeway = rng.choice([*leeways.items()])
        now += rng.randrange(3)
        lifetime = rng.randint(1, 20)
        expiry[service.issue("ada", lifetime)] = now + lifetime
        token = rng.choice([*expiry][-20:])
        if rng.random() < 0.4:
            service.revoke(token)
            revoked.add(token)
        expected = RevokedTokenError if token in revoked else None
        expected = ExpiredTokenError if now > expiry[token] + leeway else expected
        assert error_of(service, token) is expected
        assert leeway or service.validate_token(token) is (expected is None)
        assert len(shared) < 40
        seen.add(expected)
    assert len(seen) == 3
    assert len(revoked) > 80


def error_of(service, token):
    try:
        service.verify(token)
    except InvalidTokenError as error:
        return type(error)
    return None


@pytest.mark.parametrize("now_s", [0, 10**6], ids=["current", "expired"])
def test_token_altered_anywhere_is_forged_and_cannot_be_revoked(now_s):
    token, service = signer(0).issue("ada"), signer(now_s)
    altered = [token[:at] + "AB"[token[at] == "A"] + token[at + 1 :] for at in range(len(token))]
    for each in [*altered, token + "=", token + "\n", signer(0, KEY).issue("ada")]:
        assert error_of(service, each) is ForgedTokenError
        with pytest.raises(ForgedTokenError):
            service.revoke(each)


@pytest.mark.parametrize("sharing", list(product([False, True], repeat=3)), ids=str)
def test_revocation_reaches_every_service_or_something_raises(sharing):
    shared = {}
    issuer, revoker, checker = (AuthService(KEY, revocations=shared if each else None) for each in sharing)
    token = issuer.issue_token("ada")
    assert issuer.validate_token(token)
    with nullcontext() if all(sharing) else pytest.raises(RuntimeError, match="revocations="):
        revoker.revoke_token(token)
        assert not checker.validate_token(token)


def test_burst_of_revocations_is_dropped_after_it_expires():
    now, shared = 0, {}
    auth = AuthService(KEY, clock=lambda: now, revocations=shared)
    for _ in range(100):
        auth.revoke_token(auth.issue_token("ada", 60))
    assert len(shared) == 100
    now = 71
    auth.revoke_token(auth.issue_token("ada"))
    assert len(shared) == 1


def test_threads_lose_no_revocation():
    auth = AuthService()
    tokens = [auth.issue_token("ada") for _ in range(300)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(auth.revoke_token, tokens))
    assert not any(map(auth.validate_token, tokens))


@pytest.mark.parametrize("opened", [shelve.open, pytest.param(comity.open, marks=pytest.mark.slow)])
def test_revocation_survives_a_restart(opened, tmp_path):
    with opened(str(tmp_path / "revoked")) as store:
        auth = AuthService(KEY, revocations=store)
        revoked, kept = auth.issue_token("ada"), auth.issue_token("ada")
        auth.revoke_token(revoked)
    with opened(str(tmp_path / "revoked")) as store:
        auth = AuthService(KEY, revocations=store)
        assert (error_of(auth, revoked), error_of(auth, kept)) == (RevokedTokenError, None)


def test_store_gets_an_expiring_key_and_its_failure_accepts_no_token():
    class Client(redis.Redis):
        def execute_command(self, *words):
            raise ConnectionError(words)

    auth = AuthService(KEY, clock=lambda: 0, revocations=Client())
    token = auth.issue_token("ada", 60)
    with pytest.raises(ConnectionError, match=r"'SET', 'revoked-token:\w{32}', '1', 'PX', 70000"):
        auth.revoke_token(token)
    with pytest.raises(ConnectionError):
        auth.validate_token(token)


def test_pickled_signer_keeps_its_key_and_revocations():
    original = TokenSigner(KEY, revocations={})
    original.revoke(token := original.issue("ada"))
    assert error_of(pickle.loads(pickle.dumps(original)), token) is RevokedTokenError


@pytest.mark.parametrize(
    "call",
    [
        lambda token: AuthService(KEY[:12]),
        lambda token: AuthService(KEY.encode()),
        lambda token: AuthService(KEY + "\udc80"),
        lambda token: AuthService(clock=KEY),
        lambda token: AuthService(revocations={}),
        lambda token: AuthService(KEY, revocations=KEY),
        lambda token: AuthService(KEY, revocations={token}),
        lambda token: AuthService(KEY, revocations=redis.asyncio.Redis(password=KEY)),
        lambda token: AuthService(KEY).issue_token("ada", token),
        lambda token: AuthService(KEY).verify(token),
        lambda token: AuthService().revoke_token(token),
    ],
)
def test_wrong_call_is_rejected_without_showing_a_secret(call):
    auth = AuthService(KEY, clock=lambda: 0)
    with pytest.raises((TypeError, ValueError)) as raised:
        call(auth.issue_token("ada"))
    shown = repr([auth, raised.value, raised.value.__context__])
    assert "secretsecret" not in shown
    assert "comity_" not in shown


@pytest.mark.slow
def test_simulated_cluster_shares_revocations():
    cluster = SimulatedCluster(1)
    login, shop = (AuthService(KEY, revocations=cluster.client(1)) for _ in range(2))
    token = login.issue_token("ada")
    assert shop.validate_token(token)
    login.revoke_token(token)
    assert not shop.validate_token(token)
