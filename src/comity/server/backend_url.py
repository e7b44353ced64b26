"""The operator's own backend URL, which may have secrets. Clients' URLs follow `EngineOptions` instead."""

import re

from comity.protocols.engine.options import EXAMPLES, URL, has_password

ENCODING_ADVICE = "percent-encode special characters in its password and parameters, such as %40 for @"
_PARTS = re.compile(
    r"(?P<scheme>\w+://)(?:(?P<user>[^/:@]*)(?::(?P<password>[^/@]*))?@)?"
    r"(?P<hosts>[^/?]*)(?P<path>[^?]*)\??(?P<query>.*)"
)
"""Divides a URL as libpq does. Unlike in `urlsplit`, a password may contain ? and #."""
_BAD_PORT = re.compile(r":\d*[^\d,]")


def split_parameters(url: str) -> tuple[str, list[str]]:
    """Return a URL without its parameters, and each of those as NAME=VALUE, still encoded."""
    found = _parse(url)
    return url[: found.end("path")], [each for each in found["query"].split("&") if each]


def public_url(url: str) -> str:
    """Return what may be shown of a URL: all but its password and parameters.

    Raises `ValueError`, which quotes nothing, if a part of a password could be taken for something else.
    """
    found = _parse(url)
    user = "" if found["user"] is None else f"{found['user']}@"
    public = found["scheme"] + user + found["hosts"] + found["path"]
    is_ambiguous = has_password(url) and "@" in url[found.start("hosts") :]
    if is_ambiguous or has_password(public) or has_password(found["password"] or ""):
        raise ValueError(f"the URL is ambiguous; {ENCODING_ADVICE}")
    if found["query"] and public == found["scheme"]:  # The parameters name the host.
        public += "/"
    # If a URL is cut off before its @, the password looks like a port.
    is_cut_off = url.startswith("postgres") and _BAD_PORT.search(re.sub(r"\[.*?\]", "", found["hosts"]))
    if is_cut_off or not URL.fullmatch(public):
        raise ValueError(f"the URL must look like {EXAMPLES}")
    return public


def _parse(url: str) -> re.Match[str]:
    if not url.isprintable():
        raise ValueError("the URL contains a line break or another control character")
    if (found := _PARTS.fullmatch(url)) is None:
        raise ValueError(f"the URL must look like {EXAMPLES}")
    return found
