"""Sends alert notifications by webhook or email."""

from __future__ import annotations

import json
import smtplib
import ssl
import time
from collections.abc import Callable
from email.message import EmailMessage
from http.client import HTTPException
from urllib.parse import unquote, urlsplit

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
        failures: dict[str, str] = {}
        wanted = addresses.split()

        def work() -> None:
            for address in wanted:
                if failure := self._send_with_retries(address, message):
                    failures[urlsplit(address).hostname or ""] = failure

        def worked(error: BaseException | None) -> None:
            for host, failure in failures.items():
                self.driver.log_event("alert failed to be told", to=host, error=failure)
            self.driver.deliver(done, error is None and len(failures) < len(wanted))

        self._worker.submit(work, worked)

    def _send_with_retries(self, address: str, message: bytes) -> str:
        """Deliver an alert to one address. Return the last error, or "" on success."""
        failure = ""
        for attempt in range(ATTEMPTS):
            time.sleep(attempt)
            try:
                _send(address, self.cluster, message)
            except DELIVERY_ERRORS as error:
                failure = f"{type(error).__name__}: {error}"
            else:
                return ""
        return failure


def _send(address: str, cluster: str, message: bytes) -> None:
    content = {"cluster": cluster, **json.loads(message)}
    parts = urlsplit(address)
    if parts.scheme != "smtp":
        post_json(address, json.dumps(content).encode(), TIMEOUT_S)
        return
    email = EmailMessage()
    state = "" if content["firing"] else "resolved: "
    email["Subject"] = f"comity {cluster}: {state}{content['alert']}, {content['subject']}"
    email["From"] = email["To"] = unquote(parts.path.strip("/"))
    email.set_content(f"{content['subject']}: {content['text']}\n\nSent by node {content['node']}.\n")
    with smtplib.SMTP(parts.hostname or "", parts.port or SMTP_PORT, timeout=TIMEOUT_S) as server:
        if parts.username:
            server.starttls(context=ssl.create_default_context())  # The default verifies nothing.
            server.login(unquote(parts.username), unquote(parts.password or ""))
        server.send_message(email)
