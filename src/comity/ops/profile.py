"""The profile: the cluster and the login that this user has saved, in a file that no other user can read."""

import hashlib
import os
import stat
from collections.abc import Sequence
from pathlib import Path

import msgspec

from comity.ops.login import TLS_FILE_OPTIONS, Login, login_in, parse_url_option
from comity.system.files import PRIVATE_MODE, make_directory, replace_file

MAX_PROFILE_BYTES = 1 << 20
_ACCESS_OF_OTHERS = stat.S_IRWXG | stat.S_IRWXO


class _StoredProfile(msgspec.Struct, frozen=True):
    url: str
    """The addresses and the login, written like --url."""
    ca: str = ""
    """The absolute path of the CA certificate, or "" for the system's authorities."""
    ca_copy: str = ""
    """The path of a copy beside the profile, which serves once `ca` has been moved."""


def profile_path() -> Path:
    """Return the path of the profile, which may not exist."""
    directory = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(os.environ.get("COMITY_PROFILE") or Path(directory, "comity", "profile.json")).expanduser()


def save_profile(url: str, ca: Path | None = None) -> Path:
    """Create or replace the profile, and return its path. This makes no connection.

    `url` is written like --url. It has a user and a password, or `ssl_certfile` and `ssl_keyfile`. Raises
    `ValueError` for an invalid URL or a missing file, and `OSError`.
    """
    if parse_url_option(url, "the URL").database:
        raise ValueError("a profile cannot select a database; remove the number from the URL")
    if ca is not None and not ca.is_file():
        raise ValueError(f"the CA certificate {ca} does not exist")
    login, hosts = login_in(url, str(ca or ""))
    options = [
        (name, os.path.abspath(value) if name in TLS_FILE_OPTIONS else value) for name, value in login.options
    ]
    authority = os.path.abspath(login.ca) if login.secure and login.ca else ""
    path = profile_path()
    make_directory(path.parent, 0o700)
    if path.is_file():
        path.chmod(PRIVATE_MODE)  # A replaced file keeps its mode.
    elif path.exists():
        raise ValueError(f"the profile {path} is not a regular file; correct COMITY_PROFILE")
    copy = authority and _copy_ca(Path(authority), path.parent)
    stored = _StoredProfile(login._replace(options=tuple(options)).url(hosts), authority, copy)
    replace_file(path, msgspec.json.format(msgspec.json.encode(stored)) + b"\n")
    return path


def _copy_ca(ca: Path, directory: Path) -> str:
    """The name depends on the contents, because a directory may have the profiles of several clusters."""
    text = ca.read_bytes()
    copy = directory.absolute() / f"ca-{hashlib.sha256(text).hexdigest()[:16]}.crt"
    replace_file(copy, text)
    from comity.ops.server_identity import revocation_list

    if found := revocation_list(str(ca)):
        replace_file(copy.with_suffix(".crl"), found.path.read_bytes())
    return str(copy)


def update_password(addresses: Sequence[str], user: str, password: str) -> bool:
    """Save a new password if the profile has this user's, at one of `addresses`. Return whether it has.

    Raises `ValueError` or `OSError`.
    """
    login, hosts = read_profile() or (Login(), [])
    if not login.password or (login.user or "default") != user or set(hosts).isdisjoint(addresses):
        return False
    save_profile(login._replace(password=password).url(",".join(hosts)), Path(login.ca) if login.ca else None)
    return True


def has_profile() -> bool:
    """Return whether this user has a profile, usable or not."""
    return os.path.isfile(profile_path())


def read_profile() -> tuple[Login, list[str]] | None:
    """Return the profile's login and its addresses as HOST:PORT, or None if there is no profile.

    Raises `ValueError` if the profile is invalid, or if other users have access to it.
    """
    if not has_profile():
        return None
    path = profile_path()
    try:
        with path.open("rb") as file:
            if os.fstat(file.fileno()).st_mode & _ACCESS_OF_OTHERS:
                raise ValueError(
                    f"other users have access to the profile {path}; run `chmod 600 {path}`, and change "
                    "the password if they may have read it"
                )
            text = file.read(MAX_PROFILE_BYTES)
    except OSError as error:
        raise ValueError(f"the profile {path} cannot be read: {error.strerror}") from None
    try:
        stored = msgspec.json.decode(text, type=_StoredProfile)
        parse_url_option(stored.url, "its URL")
        ca = next(filter(os.path.exists, (stored.ca, stored.ca_copy)), "")
        if stored.ca and not ca:
            raise ValueError(f"the CA certificate {stored.ca} does not exist")
        login, hosts = login_in(stored.url, ca)
    except ValueError as error:
        raise ValueError(f"the profile {path} cannot be used: {error}; run `comity login` again") from None
    return login, hosts.split(",")


def delete_profile() -> bool:
    """Delete the profile, and return whether there was one. Raises `OSError`."""
    if existed := has_profile():
        profile_path().unlink()
    return existed
