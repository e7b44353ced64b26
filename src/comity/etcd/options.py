"""The options of a front. This module imports no protobuf, so the command can check them without it."""

from dataclasses import dataclass, field
from urllib.parse import urlsplit

from comity.etcd.space_options import SpaceOptions
from comity.formats.etcd_limits import MAX_REQUEST_BYTES, MAX_TXN_OPS, REQUEST_BYTES, TXN_OPS
from comity.parsing.addresses import WILDCARD_HOSTS, join_address
from comity.server.config import is_externally_reachable
from comity.server.errors import SettingsError
from comity.server.listener import split_address

DEFAULT_LISTEN = "127.0.0.1:2379"
DEFAULT_KEYSPACE = "etcd"


def _check_limit(flag: str, value: int, highest: int) -> None:
    if not 1 <= value <= highest:
        raise SettingsError(f"{flag} {value} is out of range", f"use a number from 1 to {highest}")


@dataclass(frozen=True)
class FrontOptions:
    """The options of `comity etcd`. The constructor raises `SettingsError`."""

    url: str = ""
    listen: str = DEFAULT_LISTEN
    advertise: str = ""
    name: str = ""
    keyspace: str = DEFAULT_KEYSPACE
    secrets: str = ""
    insecure: bool = False
    max_request_bytes: int = REQUEST_BYTES
    max_txn_ops: int = TXN_OPS
    space: SpaceOptions = field(default_factory=SpaceOptions)

    def __post_init__(self) -> None:
        _check_limit("--max-request-bytes", self.max_request_bytes, MAX_REQUEST_BYTES)
        _check_limit("--max-txn-ops", self.max_txn_ops, MAX_TXN_OPS)
        try:
            host, _ = split_address(self.listen)
        except ValueError as error:
            raise SettingsError(f"--listen: {error}") from None
        if self.needs_login and not self.secrets:
            raise SettingsError(
                f"--listen {self.listen} is reachable from other machines, but has no TLS",
                "pass a node's directory from `comity init` as --secrets, or --insecure on a trusted network",
            )
        if self.advertise:
            self._check_advertised_url()
        elif host in WILDCARD_HOSTS:
            raise SettingsError(
                f"clients cannot connect to {self.listen}",
                f"give them an address with --advertise {self._scheme}://HOST:PORT",
            )
        if self.keyspace == "default" or not self.keyspace or ":" in self.keyspace:
            raise SettingsError(
                f"--keyspace {self.keyspace!r} cannot hold etcd's data", "name a keyspace for it alone"
            )

    @property
    def needs_login(self) -> bool:
        """Whether clients must log in even if the cluster admits those who do not."""
        return is_externally_reachable(self.listen) and not self.insecure

    @property
    def _scheme(self) -> str:
        return "https" if self.secrets else "http"

    def advertised_url(self, port: int) -> str:
        """Return the URL that clients get for a front that listens on `port`."""
        own = f"{self._scheme}://{join_address(split_address(self.listen)[0], port)}"
        return self.advertise.rstrip("/") or own

    def _check_advertised_url(self) -> None:
        try:
            parts = urlsplit(self.advertise)
            has_address = bool(parts.port) and (parts.hostname or "") not in WILDCARD_HOSTS
            has_more = "@" in parts.netloc or parts.path.strip("/") or parts.query or parts.fragment
            if parts.scheme in ("http", "https") and has_address and not has_more:
                return
        except ValueError:
            pass
        # The value is left out, as it may contain a password.
        raise SettingsError("--advertise is invalid", f"use {self._scheme}://HOST:PORT")
