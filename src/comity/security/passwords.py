"""Password hashing: SHA-256 for long generated passwords, and Argon2 for those that people choose.

Argon2 is deliberately slow, so a node runs it off the event loop.
"""

import hmac
from collections.abc import Iterable

import argon2

from comity.security.users import User, sha256_hash

_hasher = argon2.PasswordHasher(time_cost=2, memory_cost=32 << 10, parallelism=1)
"""The Argon2 parameters: about 50 ms and 32 MB per hash."""


def argon2_hash(password: str) -> str:
    """Return the Argon2 hash of a password, which is also a valid ACL SETUSER rule."""
    return _hasher.hash(password)


def matches(user: User | None, password: bytes) -> bool:
    """Return True if the user needs no password or has this one as a SHA-256 hash.

    The password is hashed for unknown users too, so that timing does not reveal whether a user exists.
    """
    given = sha256_hash(password)
    if user is None or user.nopass:
        return user is not None
    same = [hmac.compare_digest(given, each) for each in user.passwords if each[0] != "$"]
    return any(same)  # All hashes were compared, so timing does not reveal which one matched.


def argon2_hashes(user: User | None) -> list[str]:
    """Return a user's Argon2 hashes, which are slow to check."""
    return [each for each in user.passwords if each[0] == "$"] if user is not None else []


def matches_argon2(hashes: Iterable[str], password: bytes) -> bool:
    """Return True if the password matches one of these Argon2 hashes. Safe to call from any thread."""
    for each in hashes:
        try:
            if argon2.PasswordHasher().verify(each, password):
                return True
        except argon2.exceptions.VerificationError, argon2.exceptions.InvalidHashError:
            continue
    return False
