"""Sends alert notifications by webhook or email."""

from __future__ import annotations

import json
import smtplib
import ssl
import time
from collections.abc import Callable
from email.message import EmailMessage
from email.utils import formatdate, make_msgid
from functools import partial
from http.client import HTTPException, InvalidURL
from typing import Any
from urllib.parse import SplitResult, unquote, urlsplit

from comity.server.host_loop import HostLoop
from comity.server.http_client import post_json
from comity.server.threads import Worker

TIMEOUT_S = 5.0
ATTEMPTS = 3
SMTP_PORT = 25
DELIVERY_ERRORS = (OSError, HTTPException, smtplib.SMTPException, ValueError)


class AlertNotifier:
    """Delivers alert notifications on its own thread, so that a slow receiver blocks nothing else."""

    def __init__(self, cluster: str, driver: HostLoop) -> None:
        self.cluster = cluster
        self.driver = driver
        self._worker = Worker(driver.loop, "comity-alerts")

    def notify(self, addresses: str, message: bytes, done: Callable[[bool], None]) -> None:
        """Send an alert to the space-separated URLs in `addresses`, in the background.

        Afterwards, `done` is called with True if at least one delivery succeeded.
        """
        failures: list[tuple[str, str]] = []
        wanted = addresses.split()

        def work() -> None:
            for address in wanted:
                host = urlsplit(address).hostname or ""
                if failure := self._send_with_retries(address, message):
                    failures.append((host, failure))

        def worked(error: BaseException | None) -> None:
            for host, failure in failures:
                self.driver.log_event("alert failed to be told", to=host, error=failure)
            self.driver.deliver(done, error is None and len(failures) < len(wanted))

        self._worker.submit(work, worked)

    def _send_with_retries(self, address: str, message: bytes) -> str:
        """Deliver an alert to one address. Return the last error, or "" on success."""
        content = {"cluster": self.cluster, **json.loads(message)}
        parts = urlsplit(address)
        if parts.scheme == "smtp":
            # Every attempt has the same ID, so that a mailbox can drop a duplicate.
            send = partial(_send_mail, parts, content, make_msgid())
        else:
            send = partial(post_json, address, json.dumps(content).encode(), TIMEOUT_S)
        failure = ""
        for attempt in range(ATTEMPTS):
            time.sleep(attempt)
            try:
                send()
            except DELIVERY_ERRORS as error:
                failure = _describe(error)
            else:
                return ""
        return failure


def _describe(error: Exception) -> str:
    """Return the text to log for a failed delivery. Errors about a URL quote it, so their text is omitted."""
    quotes_url = isinstance(error, InvalidURL | ValueError) and not isinstance(error, OSError)
    text = "the URL has an invalid port or an unsupported character" if quotes_url else error
    return f"{type(error).__name__}: {text}"


def _send_mail(url: SplitResult, content: dict[str, Any], message_id: str) -> None:
    email = EmailMessage()
    state = "" if content["firing"] else "resolved: "
    email["Subject"] = f"comity {content['cluster']}: {state}{content['alert']}, {content['subject']}"
    email["From"] = email["To"] = unquote(url.path.strip("/"))
    email["Date"] = formatdate(usegmt=True)
    email["Message-ID"] = message_id
    email.set_content(f"{content['subject']}: {content['text']}\n\nSent by node {content['node']}.\n")
    with smtplib.SMTP(url.hostname or "", url.port or SMTP_PORT, timeout=TIMEOUT_S) as server:
        if url.username:
            server.starttls(context=ssl.create_default_context())  # The default verifies nothing.
            server.login(unquote(url.username), unquote(url.password or ""))
        server.send_message(email)
