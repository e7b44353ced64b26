"""A JSON client for the admin HTTP port of a node."""

import json
import urllib.error
from http.client import HTTPException
from typing import Any

from comity.ops.login import Login, current
from comity.parsing.addresses import with_brackets
from comity.server.http_client import open_url

TIMEOUT_S = 20.0
_FAILURES = OSError, ValueError, HTTPException

ADMIN_SCHEME = "admin://"
"""The `--url` scheme for giving admin-port addresses instead of Redis addresses."""

_token_header: dict[str, str] = {}


def use_token(user: str, token: str) -> None:
    """Send this access token whenever the login has no password. An admin port takes no certificate."""
    _token_header.update(Login(user=user, password=token).for_http)


def ask(address: str, path: str, timeout_s: float = 2.0, login: Login | None = None) -> dict[str, Any] | None:
    """Send a GET request and return the JSON object in the response, or None on any failure."""
    try:
        with _open(address, path, None, timeout_s, login) as answer:
            found = json.loads(answer.read())
            return found if isinstance(found, dict) else None
    except _FAILURES:
        return None


def _open(address: str, path: str, body: bytes | None, timeout_s: float, login: Login | None) -> Any:
    """Send a request with `login`, or else this process's credentials, and return the open response."""
    login = login or current()
    timeout_s = login.connection_options.get("socket_timeout", timeout_s)
    headers = _token_header | login.for_http
    if body is not None:
        headers["Content-Type"] = "application/json"
    scheme = "https" if login.secure else "http"
    return open_url(f"{scheme}://{with_brackets(address)}{path}", body, headers, timeout_s, login.context)


def post_json(
    address: str, path: str, body: dict[str, Any], login: Login | None = None
) -> tuple[int, dict[str, Any]]:
    """POST a JSON body and return the HTTP status and the JSON response. The status is 0 if no valid response
    arrived.
    """
    try:
        with _open(address, path, json.dumps(body).encode(), TIMEOUT_S, login) as answer:
            return answer.status, json.loads(answer.read())
    except urllib.error.HTTPError as error:
        try:
            return error.code, json.loads(error.read())
        except _FAILURES:
            return error.code, {"error": str(error)}
    except urllib.error.URLError as error:
        return 0, {"error": f"the admin port {address} is unreachable: {error}"}
    except _FAILURES as error:
        problem = f"the admin port {address} gave no valid answer: {error}"
        return 0, {"error": f"{problem}; the change may have taken effect, so check before retrying"}
