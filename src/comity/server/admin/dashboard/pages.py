"""Serves the dashboard's static files, and `types.js`, which describes the data types."""

import json
from functools import cache
from pathlib import Path

from comity.server.admin.http import Response
from comity.store.types.registry import TYPES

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
    previews = [(each.name, {"units": each.preview.units, "columns": each.preview.columns}) for each in TYPES]
    script = f"export const TYPES = new Map({json.dumps(previews)});\n"
    found[PREFIX + "types.js"] = Response(200, script.encode(), MEDIA_TYPES[".js"], HEADERS)
    found["/"] = found.pop(PREFIX + "index.html")
    return found
