"""The credentials with which CLI commands connect, taken from `rediss://USER:PASSWORD@HOST:PORT` and
COMITY_CA.
"""

import base64
import os
import ssl
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from comity.parsing.urls import RedisUrl, UrlError, parse_url
from comity.security.redaction import redact_url

MAX_TIMEOUT_S = 7 * 86_400
TLS_FILE_OPTIONS = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
TLS_OPTIONS = (*TLS_FILE_OPTIONS, "ssl_cert_reqs", "ssl_check_hostname")
CONNECTION_OPTIONS = (
    *("socket_timeout", "socket_connect_timeout", "socket_keepalive"),
    *("health_check_interval", "client_name"),
)
"""With `TLS_OPTIONS`, the query options of redis-py that --url honors."""


class Login(NamedTuple):
    """Credentials and TLS settings. `secure` enables TLS, and `ca` is the path of the cluster's CA
    certificate.
    """

    secure: bool = False
    user: str = ""
    password: str = ""
    ca: str = ""
    options: tuple[tuple[str, Any], ...] = ()
    """The query options of the URL, as (name, value)."""

    @property
    def connection_options(self) -> dict[str, Any]:
        """The keyword arguments for `redis.Redis` that override a command's own, such as its timeouts."""
        return {name: value for name, value in self.options if name in CONNECTION_OPTIONS}

    @property
    def is_certificate_only(self) -> bool:
        """Whether only a client certificate names the user. Admin ports request none."""
        return not self.password and "ssl_certfile" in dict(self.options)

    @property
    def has_chosen_checks(self) -> bool:
        """Whether the URL says how to check the server's certificate."""
        options = dict(self.options)
        return "ssl_check_hostname" in options or options.get("ssl_cert_reqs") == "none"

    @property
    def checks_hostname(self) -> bool:
        """Whether a certificate must name its host. A cluster's own CA identifies nodes by ID instead."""
        return bool(dict(self.options).get("ssl_check_hostname")) if self.has_chosen_checks else not self.ca

    @property
    def for_redis(self) -> dict[str, Any]:
        """The keyword arguments for `redis.Redis`. They include the check of the server's identity."""
        found: dict[str, Any] = {}
        if self.password:
            found = {"username": self.user or None, "password": self.password}
        if self.secure:
            found |= {
                "ssl": True,
                "ssl_ca_certs": self.ca or None,
                "ssl_check_hostname": self.checks_hostname,
            }
            found |= {name: value for name, value in self.options if name in TLS_OPTIONS}
        if self._has_own_ca:
            from comity.ops.server_identity import server_check

            found["redis_connect_func"] = server_check(self.ca)
        return found

    @property
    def _has_own_ca(self) -> bool:
        return self.secure and bool(self.ca) and dict(self.options).get("ssl_cert_reqs") != "none"

    def url(self, hosts: str) -> str:
        """Return a URL with these credentials for `hosts` (HOST:PORT,...). This is the inverse of
        `login_in`.
        """
        userinfo = f"{quote(self.user, safe='')}:{quote(self.password, safe='')}@" if self.password else ""
        query = f"?{urlencode(self.options)}" if self.options else ""
        scheme = "rediss" if self.secure else "redis"
        return f"{scheme}://{userinfo}{hosts}{query}"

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
        from comity.ops.server_identity import context_of

        context = context_of(self.ca) if self._has_own_ca else ssl.create_default_context()
        options = dict(self.options)
        context.check_hostname = self.checks_hostname
        if options.get("ssl_cert_reqs") == "none":
            context.verify_mode = ssl.CERT_NONE
        if "ssl_certfile" in options:
            context.load_cert_chain(options["ssl_certfile"], options.get("ssl_keyfile"))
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


def login_in(url: str, ca: str = "") -> tuple[Login, str]:
    """Split a Redis URL into its credentials and its HOST:PORT,... part. Raise `ValueError` if it
    is invalid. `ca` takes the place of COMITY_CA.
    """
    found = parse_url_option(url)
    ca = found.options.get("ssl_ca_certs") or ca or os.environ.get("COMITY_CA", "")
    if ca and not os.path.exists(ca):
        raise ValueError(f"COMITY_CA names the file {ca}, which does not exist")
    login = Login(found.secure, found.user, found.password, ca, tuple(found.options.items()))
    return login, ",".join(found.addresses)


def parse_url_option(url: str, source: str = "--url") -> RedisUrl:
    """Parse the value of --url. Raise `ValueError` if it is invalid or has an unsupported option."""
    try:
        found = parse_url(url, (*TLS_OPTIONS, *CONNECTION_OPTIONS))
        _check_options(found.options)
    except UrlError as error:
        is_backend = url.startswith(("etcd", "postgres"))
        engine = "; pass an external backend as --option url=..." if is_backend else ""
        raise ValueError(f"{source} is {redact_url(url)!r}; {error}{engine}") from None
    return found


def _check_options(options: Mapping[str, Any]) -> None:
    for name in TLS_FILE_OPTIONS:
        if name in options and not os.path.isfile(options[name]):
            raise UrlError(f"{name} names the file {options[name]!r}, which does not exist")
    for name in ("socket_timeout", "socket_connect_timeout"):
        if not 0 < options.get(name, 1) <= MAX_TIMEOUT_S:
            raise UrlError(f"{name} must be above 0 and at most 7d, such as 5s")
    if "ssl_keyfile" in options and "ssl_certfile" not in options:
        raise UrlError("ssl_keyfile needs ssl_certfile")
    if options.get("ssl_check_hostname") and options.get("ssl_cert_reqs") == "none":
        raise UrlError("ssl_check_hostname needs a verified certificate; remove ssl_cert_reqs=none")
    if "ssl_certfile" in options:
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(
                options["ssl_certfile"], options.get("ssl_keyfile"), password=""
            )
        except OSError:
            raise UrlError("ssl_certfile and ssl_keyfile must be a PEM certificate and its key") from None
