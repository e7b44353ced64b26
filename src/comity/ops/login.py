"""The credentials with which CLI commands connect, taken from `rediss://USER:PASSWORD@HOST:PORT` and
COMITY_CA.
"""

from __future__ import annotations

import base64
import os
import ssl
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

from comity.security.redaction import redact_url


class Login(NamedTuple):
    """Credentials and TLS settings. `secure` enables TLS, and `ca` is the path of the cluster's CA
    certificate.
    """

    secure: bool = False
    user: str = ""
    password: str = ""
    ca: str = ""

    @property
    def for_redis(self) -> dict[str, Any]:
        """The keyword arguments for `redis.Redis`."""
        found: dict[str, Any] = {}
        if self.password:
            found = {"username": self.user or None, "password": self.password}
        if self.secure:
            found |= {"ssl": True, "ssl_ca_certs": self.ca or None, "ssl_check_hostname": False}
        return found

    def url(self, hosts: str) -> str:
        """Return a URL with these credentials for `hosts` (HOST:PORT,...). This is the inverse of
        `login_in`.
        """
        userinfo = f"{quote(self.user, safe='')}:{quote(self.password, safe='')}@" if self.password else ""
        return f"redis{'s' * self.secure}://{userinfo}{hosts}"

    @property
    def for_http(self) -> dict[str, str]:
        """The HTTP Basic authentication header for the admin port, if there is a password."""
        if not self.password:
            return {}
        credentials = base64.b64encode(f"{self.user or 'default'}:{self.password}".encode()).decode()
        return {"Authorization": f"Basic {credentials}"}

    @property
    def context(self) -> ssl.SSLContext | None:
        """An SSL context for client connections, or None without TLS."""
        if not self.secure:
            return None
        context = ssl.create_default_context(cafile=self.ca or None)
        context.check_hostname = False  # A node's certificate identifies it by node ID, not by address.
        return context


_current = Login()
"""The credentials of this process. They are global because a command talks to only one cluster."""


def current() -> Login:
    """Return the credentials that this process uses."""
    return _current


def use(login: Login) -> None:
    """Set the credentials for all later connections of this process."""
    global _current  # noqa: PLW0603
    _current = login


def login_in(url: str) -> tuple[Login, str]:
    """Split a Redis URL into its credentials and its HOST:PORT,... part. Raise `ValueError` if it
    is invalid.
    """
    scheme, _, rest = url.strip().rpartition("://")
    if scheme.lower() not in ("", "redis", "rediss"):
        engine = "; pass an external backend as --option url=..." * scheme.startswith(("etcd", "postgres"))
        raise ValueError(
            f"--url is {redact_url(url)!r}; it must be redis://HOST:PORT, or rediss:// with TLS{engine}"
        )
    userinfo, at, hosts = rest.rpartition("@")
    user, colon, password = userinfo.partition(":")
    if at and not colon:
        raise ValueError("--url has a user without a password; use rediss://USER:PASSWORD@HOST:PORT")
    ca = os.environ.get("COMITY_CA", "")
    if ca and not os.path.exists(ca):
        raise ValueError(f"COMITY_CA names the file {ca}, which does not exist")
    return Login(scheme.lower() == "rediss", unquote(user), unquote(password), ca), hosts
