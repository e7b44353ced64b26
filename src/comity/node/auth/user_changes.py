"""Replaces the users in a catalogue, together with the tokens and certificates that depend on them."""

from collections.abc import Collection, Mapping

from comity.keyspaces.catalogue import Catalogue, with_tokens, with_users
from comity.security import revocations, users


def with_changed_users(
    catalogue: Catalogue,
    before: Mapping[bytes, bytes],
    after: dict[bytes, bytes],
    now_ms: int,
    reset: Collection[bytes] = (),
) -> Catalogue:
    """Return the catalogue with the users `after`. A user's tokens end if the user is deleted, loses a
    password or is in `reset`, because the holder of a leaked password may have issued them.
    """
    key, revoked = catalogue.token_key, catalogue.revoked
    if key:
        ended = [name for name, old in before.items() if name in reset or _loses_login(old, after.get(name))]
        revoked = revocations.with_tokens_ended(revoked, ended, now_ms)
    if revocations.count_tokens(revoked) > revocations.MAX_REVOKED_TOKENS:
        key, revoked = "", revocations.without_tokens(revoked)  # That ends all tokens.
    revoked = revocations.with_certificates_ended(revoked, before, after, now_ms)
    if (after, key, revoked) == (catalogue.users, catalogue.token_key, catalogue.revoked):
        return catalogue
    return with_users(with_tokens(catalogue, key, revoked), after)


def _loses_login(old: bytes, new: bytes | None) -> bool:
    if old == new:
        return False
    if new is None:
        return True
    before, after = users.read(old), users.read(new)
    return not (users.keeps_passwords(before, after) and {*before.passwords} <= {*after.passwords})
