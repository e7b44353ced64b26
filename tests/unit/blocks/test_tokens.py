"""Signed tokens are valid only unchanged, with their key, and until they expire."""

import pytest

from comity.blocks.tokens import InvalidTokenError, TokenSigner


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
    with pytest.raises(InvalidTokenError):
        signer(0).verify(made.get(token, token))
