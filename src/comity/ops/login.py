"""How commands log in at a cluster: by its address, `rediss://USER:PASSWORD@HOST:PORT`, and COMITY_CA."""

from __future__ import annotations

import base64
import os
import ssl
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

from comity.security.redaction import redact_url


class Login(NamedTuple):
    """secure: whether TLS is spoken. ca: the file with the authority that the nodes' certificates have."""

    secure: bool = False
    user: str = ""
    password: str = ""
    ca: str = ""

    @property
    def for_redis(self) -> dict[str, Any]:
        """The arguments that redis-py takes for it."""
        found: dict[str, Any] = {}
        if self.password:
            found = {"username": self.user or None, "password": self.password}
        if self.secure:
            found |= {"ssl": True, "ssl_ca_certs": self.ca or None, "ssl_check_hostname": False}
        return found

    def url(self, hosts: str) -> str:
        """What another process logs in with at HOST:PORT,..., see `login_in`."""
        who = f"{quote(self.user, safe='')}:{quote(self.password, safe='')}@" if self.password else ""
        return f"redis{'s' * self.secure}://{who}{hosts}"

    @property
    def for_http(self) -> dict[str, str]:
        """Headers of a request to an admin port."""
        if not self.password:
            return {}
        said = base64.b64encode(f"{self.user or 'default'}:{self.password}".encode()).decode()
        return {"Authorization": f"Basic {said}"}

    @property
    def context(self) -> ssl.SSLContext | None:
        """For HTTPS; None without TLS."""
        if not self.secure:
            return None
        context = ssl.create_default_context(cafile=self.ca or None)
        context.check_hostname = False  # A certificate of the cluster names its node, not where it is.
        return context


_given = Login()
"""That of this process: a command speaks with one cluster."""


def current() -> Login:
    """How to log in."""
    return _given


def use(login: Login) -> None:
    """Log in like that from now on."""
    global _given  # noqa: PLW0603
    _given = login


def login_in(url: str) -> tuple[Login, str]:
    """(how to log in, HOST:PORT,...) of an address. Raises `ValueError`."""
    scheme, _, rest = url.strip().rpartition("://")
    if scheme.lower() not in ("", "redis", "rediss"):
        engine = "; pass an external backend as --option url=..." * scheme.startswith(("etcd", "postgres"))
        raise ValueError(
            f"--url is {redact_url(url)!r}; it must be redis://HOST:PORT, or rediss:// with TLS{engine}"
        )
    said, at, hosts = rest.rpartition("@")
    user, colon, password = said.partition(":")
    if at and not colon:
        raise ValueError("--url has a user without a password; use rediss://USER:PASSWORD@HOST:PORT")
    ca = os.environ.get("COMITY_CA", "")
    if ca and not os.path.exists(ca):
        raise ValueError(f"COMITY_CA names the file {ca}, which does not exist")
    return Login(scheme.lower() == "rediss", unquote(user), unquote(password), ca), hosts
