"""The catalogue's revocation list, which ends the credentials that are not stored with their user.

It maps a key to the time, in Unix milliseconds, by which the credentials have certainly expired. A key is a
token's ID, or stands for all earlier tokens or all earlier certificates of a user name.
"""

from collections.abc import Collection, Iterable, Mapping

from comity.security.tokens import MAX_CLOCK_SKEW_MS, MAX_LIFETIME_MS, Token

Revoked = Mapping[str, int]

MAX_REVOKED_TOKENS = 10_000
MAX_DELETED_NAMES = 1000
"""The number of unused names whose deletion is remembered. Earlier ones share `_FORGOTTEN`."""
_CERTIFICATE_LIFETIME_MS = 3650 * 86_400_000
_TOKENS, _CERTIFICATES = "=", "!"
_FORGOTTEN = _CERTIFICATES
"""The key of the latest deletion whose name was dropped. It applies to each user who is created later."""


def tokens_valid_from_ms(revoked: Revoked, user: bytes) -> int:
    """Return the lowest `Token.issued_ms` that is valid for a user."""
    return revoked.get(_TOKENS + user.hex(), MAX_LIFETIME_MS) - MAX_LIFETIME_MS


def next_tokens_valid_from_ms(revoked: Revoked, user: bytes, now_ms: int) -> int:
    """Return a value above the `issued_ms` of all of a user's tokens, even if a clock has gone back since the
    last reset.
    """
    return max(now_ms + MAX_CLOCK_SKEW_MS, tokens_valid_from_ms(revoked, user) + 1)


def is_token_revoked(revoked: Revoked, token: Token) -> bool:
    """Return whether a token was revoked, alone or with all of its user's."""
    return token.number in revoked or token.issued_ms < tokens_valid_from_ms(revoked, token.user)


def deleted_at_ms(revoked: Revoked, user: bytes) -> int:
    """Return when a user of this name was last deleted, or 0. Only later certificates are valid."""
    return revoked.get(_CERTIFICATES + user.hex(), _CERTIFICATE_LIFETIME_MS) - _CERTIFICATE_LIFETIME_MS


def count_tokens(revoked: Revoked) -> int:
    """Return the number of entries that count towards `MAX_REVOKED_TOKENS`."""
    return sum(not key.startswith(_CERTIFICATES) for key in revoked)


def without_tokens(revoked: Revoked) -> dict[str, int]:
    """Return the entries that still matter once the key that signs tokens is gone."""
    return {key: until_ms for key, until_ms in revoked.items() if key.startswith(_CERTIFICATES)}


def with_tokens_ended(revoked: Revoked, users: Iterable[bytes], now_ms: int) -> dict[str, int]:
    """Return the list with all present tokens of these users revoked."""
    ends = {name: next_tokens_valid_from_ms(revoked, name, now_ms) + MAX_LIFETIME_MS for name in users}
    return {**revoked, **{_TOKENS + name.hex(): until_ms for name, until_ms in ends.items()}}


def with_certificates_ended(
    revoked: Revoked, before: Collection[bytes], after: Collection[bytes], now_ms: int
) -> dict[str, int]:
    """Return the list for a change of the user names, so that no user inherits a certificate."""
    found = dict(revoked)
    for name in sorted({*before} - {*after}):
        deleted_ms = max(now_ms, deleted_at_ms(revoked, name) + 1)
        found[_CERTIFICATES + name.hex()] = deleted_ms + _CERTIFICATE_LIFETIME_MS
    if _FORGOTTEN in found:
        for name in sorted({*after} - {*before}):
            found.setdefault(_CERTIFICATES + name.hex(), found[_FORGOTTEN])
    unused = without_tokens(found).keys() - {_FORGOTTEN, *(_CERTIFICATES + name.hex() for name in after)}
    for key in sorted(unused, key=lambda key: (found[key], key))[:-MAX_DELETED_NAMES]:
        found[_FORGOTTEN] = max(found.get(_FORGOTTEN, 0), found.pop(key))
    return found
