"""Sends alert notifications by webhook or email."""

import hashlib
import json
import smtplib
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from email.message import EmailMessage
from email.utils import formatdate
from functools import partial
from http.client import HTTPException, InvalidURL
from typing import Any
from urllib.error import HTTPError
from urllib.parse import SplitResult, unquote, urlsplit

from comity.server.host_loop import HostLoop
from comity.server.http_client import post_json, retry_after_s
from comity.server.threads import Worker

TIMEOUT_S = 5.0
MAX_BACKOFF_S = 30.0
MAX_REMEMBERED = 1000
"""The number of alerts of which a destination remembers the last accepted message."""
REJECTING_STATUSES = (400, 413, 422)
"""The HTTP statuses that concern one message, so the destination may accept the next."""
SMTP_PORT = 25
DELIVERY_ERRORS = (OSError, HTTPException, smtplib.SMTPException, ValueError)


class AlertNotifier:
    """Delivers alert notifications, with a thread for each destination, so that a slow one delays nothing
    else. The node repeats a notification until all have it.
    """

    def __init__(self, cluster: str, driver: HostLoop) -> None:
        self.cluster = cluster
        self.driver = driver
        self._destinations: dict[str, _Destination] = {}

    def notify(self, addresses: str, message: bytes, done: Callable[[bool], None]) -> None:
        """Send an alert in the background to those of the space-separated `addresses` that lack it.

        Afterwards, `done` is called with True if all of them have accepted it.
        """
        wanted = dict.fromkeys(addresses.split())
        for address in self._destinations.keys() - wanted.keys():
            self._destinations.pop(address).worker.stop(0)
        content = {"cluster": self.cluster, **json.loads(message)}
        outcomes: list[bool] = []

        def attempted(address: str, error: BaseException | None) -> None:
            if error is not None and not isinstance(error, _NotDue):
                host = urlsplit(address).hostname or ""
                self.driver.log_event("alert failed to be told", to=host, error=_describe(error))
            outcomes.append(error is None)
            if len(outcomes) == len(wanted):
                self.driver.deliver(done, all(outcomes))

        for address in wanted:
            if address not in self._destinations:
                self._destinations[address] = _Destination(address, Worker(self.driver.loop, "comity-alerts"))
            destination = self._destinations[address]
            destination.worker.submit(partial(destination.send, content), partial(attempted, address))


class _NotDue(Exception):
    """No attempt was made, because an earlier one has failed."""


@dataclass(eq=False)
class _Destination:
    """One URL. Only the worker's thread uses the private fields."""

    address: str
    worker: Worker
    _accepted: dict[tuple[str, str], dict[str, Any]] = field(default_factory=dict)
    """The last accepted message for each alert and subject, oldest first."""
    _rejected_until_s: dict[tuple[str, str], float] = field(default_factory=dict)
    _paused_until_s: float = 0.0
    _backoff_s: float = 0.0

    def send(self, content: dict[str, Any]) -> None:
        """Deliver a message, unless that has happened. Raises `_NotDue` or one of `DELIVERY_ERRORS`."""
        about, now_s = (content["alert"], content["subject"]), time.monotonic()
        if self._accepted.get(about) == content:
            return
        self._rejected_until_s = {key: at_s for key, at_s in self._rejected_until_s.items() if at_s > now_s}
        if now_s < self._paused_until_s or about in self._rejected_until_s:
            raise _NotDue
        try:
            if (parts := urlsplit(self.address)).scheme == "smtp":
                _send_mail(parts, content)
            else:
                _post(self.address, content)
        except DELIVERY_ERRORS as error:
            self._postpone(about, error)
            raise
        self._backoff_s = 0.0
        self._accepted.pop(about, None)
        self._accepted[about] = content
        if len(self._accepted) > MAX_REMEMBERED:
            del self._accepted[next(iter(self._accepted))]

    def _postpone(self, about: tuple[str, str], error: Exception) -> None:
        now_s, asked_s = time.monotonic(), 0.0
        if isinstance(error, HTTPError):
            error.close()
            asked_s = retry_after_s(error)
            if error.code in REJECTING_STATUSES and not asked_s:
                self._rejected_until_s[about] = now_s + MAX_BACKOFF_S
                return
        self._backoff_s = min(2 * self._backoff_s or 1.0, MAX_BACKOFF_S)
        self._paused_until_s = now_s + max(self._backoff_s, asked_s)


def _headline(content: dict[str, Any]) -> str:
    state = "" if content["firing"] else "resolved: "
    return f"comity {content['cluster']}: {state}{content['alert']}, {content['subject']}"


def _post(address: str, content: dict[str, Any]) -> None:
    # A chat shows only the text.
    text = f"{_headline(content)}: {content['text']}" if content["firing"] else _headline(content)
    post_json(address, json.dumps(content | {"text": text}).encode(), TIMEOUT_S)


def _describe(error: BaseException) -> str:
    """Return the text to log for a failed delivery. Errors about a URL quote it, so their text is omitted."""
    quotes_url = isinstance(error, InvalidURL | ValueError) and not isinstance(error, OSError)
    text = "the URL has an invalid port or an unsupported character" if quotes_url else error
    return f"{type(error).__name__}: {text}"


def _send_mail(url: SplitResult, content: dict[str, Any]) -> None:
    email = EmailMessage()
    email["Subject"] = _headline(content)
    email["From"] = email["To"] = unquote(url.path.strip("/"))
    email["Date"] = formatdate(usegmt=True)
    # Every attempt has the same ID, so that a mailbox can drop a duplicate.
    email["Message-ID"] = f"<{hashlib.sha256(json.dumps(content).encode()).hexdigest()[:32]}@comity.invalid>"
    email.set_content(f"{content['subject']}: {content['text']}\n\nSent by node {content['node']}.\n")
    with smtplib.SMTP(url.hostname or "", url.port or SMTP_PORT, timeout=TIMEOUT_S) as server:
        if url.username:
            server.starttls(context=ssl.create_default_context())  # The default verifies nothing.
            server.login(unquote(url.username), unquote(url.password or ""))
        server.send_message(email)
