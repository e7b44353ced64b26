"""Sends one export request to a collector, and interprets the reply."""

import gzip
import json
import ssl
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from http.client import HTTPException, responses
from typing import Any, NamedTuple
from urllib.error import HTTPError
from urllib.parse import urlsplit

from comity.observe.log import error_text
from comity.server.http_client import post, retry_after_s
from comity.server.otlp.protobuf import decode_partial_success, encode_request

TRACES_PATH = "/v1/traces"
JSON, PROTOBUF = "application/json", "application/x-protobuf"
RETRYABLE_STATUSES = (429, 502, 503, 504)
DEFAULT_TIMEOUT_S = 10.0
MAX_REPLY_BYTES = 64 << 10
MAX_MESSAGE_LENGTH = 300


class Outcome(NamedTuple):
    """The result of a request. With an `error`, no span was accepted, unless `rejected_spans` is given."""

    error: str = ""
    is_retryable: bool = False
    retry_after_s: float = 0.0
    rejected_spans: int | None = None


def traces_url(base: str) -> str:
    """Return where a collector receives spans. `base` may already be that URL."""
    parts = urlsplit(base)
    return parts._replace(path=parts.path.rstrip("/").removesuffix(TRACES_PATH) + TRACES_PATH).geturl()


@dataclass(frozen=True)
class Collector:
    """A collector's URL for spans, and how to talk to it. The URL and the headers can hold secrets."""

    url: str = field(repr=False)
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    tls: ssl.SSLContext | None = None
    timeout_s: float = DEFAULT_TIMEOUT_S
    content_type: str = JSON
    compresses: bool = False

    @property
    def host(self) -> str:
        """The part of the URL that may be logged."""
        return urlsplit(self.url).hostname or ""

    def export(self, request: Mapping[str, Any]) -> Outcome:
        """Send an `ExportTraceServiceRequest` that is given in its JSON form. This blocks."""
        body = encode_request(request) if self.content_type == PROTOBUF else json.dumps(request).encode()
        headers = {**self.headers, "Content-Type": self.content_type}
        if self.compresses:
            body, headers["Content-Encoding"] = gzip.compress(body, 1), "gzip"
        try:
            with post(self.url, body, headers, self.timeout_s, self.tls) as reply:
                return _accepted(reply, self.headers)
        except HTTPError as error:
            error.close()
            text = f"HTTP {error.code} {responses.get(error.code, '')}".strip()
            if error.code not in RETRYABLE_STATUSES:
                return Outcome(text)
            return Outcome(text, True, retry_after_s(error))
        except OSError as error:
            is_untrusted = isinstance(getattr(error, "reason", None), ssl.SSLCertVerificationError)
            return Outcome(error_text(error), is_retryable=not is_untrusted)
        except HTTPException as error:
            return Outcome(f"invalid HTTP reply: {type(error).__name__}", is_retryable=True)


def _accepted(reply: Any, headers: Mapping[str, str]) -> Outcome:
    """Interpret a successful reply. One that cannot be read rejects nothing."""
    rejected, message = 0, ""
    with suppress(
        OSError, HTTPException, ValueError, TypeError, AttributeError, OverflowError, RecursionError
    ):
        body = reply.read(MAX_REPLY_BYTES)
        if reply.headers.get_content_type() == PROTOBUF:
            rejected, message = decode_partial_success(body)
        else:
            partial = json.loads(body).get("partialSuccess", {})
            rejected, message = int(partial.get("rejectedSpans") or 0), str(partial.get("errorMessage") or "")
    # A collector may quote the credentials that it was sent.
    for word in sorted(" ".join(headers.values()).split(), key=len, reverse=True):
        message = message.replace(word, "***")
    message = message[:MAX_MESSAGE_LENGTH]
    if rejected > 0:
        return Outcome(
            f"the collector rejected {rejected} spans: {message}".rstrip(": "), False, 0.0, rejected
        )
    return Outcome(message and f"the collector accepted all spans, but warns: {message}", rejected_spans=0)
