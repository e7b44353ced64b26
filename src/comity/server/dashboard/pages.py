"""Serves the dashboard's static files."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from comity.server.http import Response

ASSETS = Path(__file__).parent / "assets"
PREFIX = "/dashboard/"
MEDIA_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
    ".LICENSE": "text/plain; charset=utf-8",
}
HEADERS = (
    # uPlot positions its elements with inline styles.
    (
        "content-security-policy",
        "default-src 'self'; style-src 'self' 'unsafe-inline'; frame-ancestors 'none'; base-uri 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-cache"),
)


@cache
def pages() -> dict[str, Response]:
    """Return the response for each of the dashboard's URL paths."""
    found = {
        PREFIX + path.name: Response(200, path.read_bytes(), MEDIA_TYPES[path.suffix], HEADERS)
        for path in ASSETS.iterdir()
        if path.suffix in MEDIA_TYPES
    }
    found["/"] = found.pop(PREFIX + "index.html")
    return found
