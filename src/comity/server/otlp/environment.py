"""Reads OpenTelemetry's environment variables.

See https://opentelemetry.io/docs/specs/otel/protocol/exporter/. An empty variable counts as unset, and an
invalid one is reported and then treated as unset. No report contains a value, which may be a secret.
"""

import re
import ssl
from collections.abc import Callable, Mapping
from dataclasses import replace
from urllib.parse import unquote, urlsplit

from comity.security.redaction import is_valid_url
from comity.server.otlp.collector import DEFAULT_TIMEOUT_S, JSON, PROTOBUF, Collector, traces_url

DEFAULT_URL = traces_url("http://localhost:4318")
MAX_TIMEOUT_S = 86_400.0
"""The timeout that stands for none."""
OTHER_SIGNALS = re.compile("OTEL_(EXPORTER_OTLP_)?(METRICS?|LOGS|LOGRECORD|BLRP)_.*")
"""Variables that are about metrics or logs, which a node does not send by OTLP."""
_HEADER_NAME = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_HEADER_VALUE = re.compile(r"[\t -~]*")
_OWN_HEADERS = ("content-type", "content-encoding", "content-length", "transfer-encoding")


class Environment:
    """The exporter's configuration from the `OTEL_*` variables."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        self.ignored: dict[str, str] = {}
        """Why each variable that has no effect has none."""
        self._unread = {
            name: text.strip()
            for name, text in variables.items()
            if name.startswith("OTEL_") and text.strip()
        }
        exporters = self._read("OTEL_TRACES_EXPORTER", _one_of({"otlp": "otlp", "none": "none"}))
        is_off = self._read("OTEL_SDK_DISABLED", _one_of({"true": True, "false": False}))
        self.is_disabled = bool(is_off) or exporters == "none"
        self.resource = self._read("OTEL_RESOURCE_ATTRIBUTES", _parse_pairs) or {}
        """Attributes that describe the node, and replace those that it would send by itself."""
        if service := self._read("OTEL_SERVICE_NAME", str):
            self.resource["service.name"] = service

        url = self._read_endpoint(DEFAULT_URL if exporters == "otlp" else None)
        protocols = {"http/json": JSON, "http/protobuf": PROTOBUF}
        ca_file = self._option("OTEL_EXPORTER_OTLP_CERTIFICATE", _parse_certificate_path)
        tls = ssl.create_default_context() if ca_file else None
        if tls:  # The collector of the setting may have a public certificate.
            tls.load_verify_locations(ca_file)
        self._any = Collector(
            "",
            tls=tls,
            timeout_s=self._option("OTEL_EXPORTER_OTLP_TIMEOUT", _parse_timeout_s) or DEFAULT_TIMEOUT_S,
            content_type=self._option("OTEL_EXPORTER_OTLP_PROTOCOL", _one_of(protocols)) or JSON,
            compresses=bool(
                self._option("OTEL_EXPORTER_OTLP_COMPRESSION", _one_of({"gzip": True, "none": False}))
            ),
        )
        self._own = self._read_credentials(url, ca_file) if url else None
        for name, text in self._unread.items():
            if re.fullmatch("OTEL_EXPORTER_OTLP_(TRACES_)?(HEADERS|CLIENT_KEY|CLIENT_CERTIFICATE)", name):
                needed = "CLIENT_CERTIFICATE" if url else "ENDPOINT"
                self.ignored[name] = f"it needs OTEL_EXPORTER_OTLP_{needed}"
            elif name.startswith("OTEL_TRACES_SAMPLER"):
                self.ignored[name] = "not supported; use the setting comity-trace-one-in"
            elif not (OTHER_SIGNALS.fullmatch(name) and text.lower() == "none"):
                self.ignored[name] = "not supported"

    def collector(self, setting: str) -> Collector | None:
        """Return the collector, given the value of `comity-traces-to`.

        The setting takes precedence. A user who may change it must not learn the credentials, so
        they go only to the URL from the environment.
        """
        if self.is_disabled:
            return None
        if not setting or (self._own and self._own.url in (setting, traces_url(setting))):
            return self._own
        return replace(self._any, url=traces_url(setting))

    def _read[T](self, name: str, parse: Callable[[str], T]) -> T | None:
        if (text := self._unread.pop(name, None)) is None:
            return None
        try:
            return parse(text)
        except _InvalidError as error:
            self.ignored[name] = str(error)
            return None

    def _option[T](self, name: str, parse: Callable[[str], T]) -> T | None:
        """Read an option of the exporter. Its form for traces takes precedence."""
        general = self._read(name, parse)
        specific = self._read(name.replace("_OTLP_", "_OTLP_TRACES_"), parse)
        return general if specific is None else specific

    def _read_endpoint(self, default: str | None) -> str | None:
        """Return the URL for spans. An invalid one has no substitute, which would get its headers."""
        url = default
        if "OTEL_EXPORTER_OTLP_ENDPOINT" in self._unread:
            url = self._read("OTEL_EXPORTER_OTLP_ENDPOINT", lambda text: traces_url(_parse_url(text)))
        if "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT" in self._unread:
            url = self._read("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", _parse_url)
        return url

    def _read_credentials(self, url: str, ca_file: str | None) -> Collector:
        tls = ssl.create_default_context(cafile=ca_file) if ca_file else None
        has_certificate = any(name.endswith("_CLIENT_CERTIFICATE") for name in self._unread)
        key = self._option("OTEL_EXPORTER_OTLP_CLIENT_KEY", str) if has_certificate else None

        def identify(path: str) -> ssl.SSLContext:
            context = ssl.create_default_context(cafile=ca_file)
            try:
                context.load_cert_chain(path, key, password=b"")  # Never prompt for a password.
            except OSError:
                raise _InvalidError("the certificate or its key cannot be loaded") from None
            return context

        return replace(
            self._any,
            url=url,
            headers=self._option("OTEL_EXPORTER_OTLP_HEADERS", _parse_headers) or {},
            tls=self._option("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", identify) or tls,
        )


class _InvalidError(Exception):
    """A variable has an invalid value, which the message does not contain."""


def _one_of[T](choices: Mapping[str, T]) -> Callable[[str], T]:
    def parse(text: str) -> T:
        if text.lower() not in choices:
            raise _InvalidError(f"the supported values are {' and '.join(choices)}")
        return choices[text.lower()]

    return parse


def _parse_url(text: str) -> str:
    if not is_valid_url(text) or urlsplit(text).scheme not in ("http", "https"):
        raise _InvalidError("expected a URL such as http://collector:4318")
    return text


def _parse_timeout_s(text: str) -> float:
    if not text.isdecimal():
        raise _InvalidError("expected a number of milliseconds")
    return min(float(text) / 1000, MAX_TIMEOUT_S) or MAX_TIMEOUT_S


def _parse_pairs(text: str) -> dict[str, str]:
    pairs = [pair.partition("=") for pair in text.split(",") if pair.strip()]
    if not all(name.strip() and separator for name, separator, _ in pairs):
        raise _InvalidError("expected name=value pairs, separated by commas")
    return {unquote(name.strip()): unquote(value.strip()) for name, _, value in pairs}


def _parse_headers(text: str) -> dict[str, str]:
    headers = _parse_pairs(text)
    if not all(_HEADER_NAME.fullmatch(name) and _HEADER_VALUE.fullmatch(headers[name]) for name in headers):
        raise _InvalidError("a header has characters that HTTP does not allow")
    if any(name.lower() in _OWN_HEADERS for name in headers):
        raise _InvalidError("the headers that describe the body cannot be set")
    return headers


def _parse_certificate_path(path: str) -> str:
    try:
        ssl.create_default_context(cafile=path)
    except OSError:
        raise _InvalidError("the file cannot be read, or holds no certificate in PEM format") from None
    return path
