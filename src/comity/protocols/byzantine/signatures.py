"""Ed25519 signatures (RFC 8032), which are deterministic. Private and public keys are 32 bytes each."""

from functools import lru_cache
from hashlib import sha256

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

KEY_BYTES = 32

_encode = msgspec.msgpack.encode
_load_private_key = lru_cache(64)(Ed25519PrivateKey.from_private_bytes)
_load_public_key = lru_cache(1024)(Ed25519PublicKey.from_public_bytes)


def digest_of(*parts: object) -> bytes:
    """Return the SHA-256 digest of the MessagePack encoding of `parts`."""
    return sha256(_encode(parts)).digest()


def public_key_of(secret: bytes) -> bytes:
    """Return the public key for the private key `secret`."""
    return _load_private_key(secret).public_key().public_bytes_raw()


def sign(secret: bytes, digest: bytes) -> bytes:
    """Sign `digest` with the private key `secret`."""
    return _load_private_key(secret).sign(digest)


def is_signed(key: bytes, digest: bytes, signature: bytes) -> bool:
    """Return True if `signature` is valid for `digest` under the public key `key`."""
    try:
        _load_public_key(key).verify(signature, digest)
    except InvalidSignature, ValueError:
        return False
    return True
