"""Asks for a login, and lets a browser log out.

A browser keeps the credentials of HTTP Basic authentication until it exits, and a page cannot delete them. It
can only replace them. So the dashboard logs out by logging in at `LOGOUT_PATH` with `PLACEHOLDER`.
"""

import base64

import msgspec

from comity.server.admin.http import Request, Response, error_response, json_response

LOGOUT_PATH = "/logout"
PLACEHOLDER = "Basic " + base64.b64encode(b"logged out:none").decode()
"""Credentials that count as none. No user has them, because a user's name has no space."""


def authorization_of(request: Request) -> str:
    """Return the request's Authorization header, or "" if it has no credentials."""
    header = request.headers.get("authorization", "")
    return "" if header == PLACEHOLDER else header


def ask_for_login(request: Request) -> Response:
    """Return the response to a request without valid credentials."""
    # A browser holds a Basic challenge back until the user has answered its prompt, which to the page's own
    # requests would look like a node that hangs.
    scheme = "Bearer" if request.headers.get("x-requested-with") == "dashboard" else "Basic"
    response = error_response(401, "Authentication required (Basic or Bearer).")
    return msgspec.structs.replace(response, headers=(("www-authenticate", f'{scheme} realm="comity"'),))


def log_out(request: Request) -> Response:
    """Accept only the placeholder, so that the browser stores it."""
    if request.headers.get("authorization") != PLACEHOLDER:
        return ask_for_login(request)
    return Response(200, json_response({"done": True}).body, headers=(("cache-control", "no-store"),))
