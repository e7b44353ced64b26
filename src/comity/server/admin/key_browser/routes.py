"""The routes `GET /keys` and `GET /key`."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl

import msgspec

from comity.formats.escaping import unescape, unescape_pattern
from comity.node.clients.audit import DENIED
from comity.security.rights import Permissions
from comity.server.admin.http import Request, Response, error_response, json_response
from comity.server.admin.key_browser import queries
from comity.server.admin.key_browser.exposure import Exposure
from comity.server.admin.key_browser.session import CommandFailed, Session
from comity.store.types.registry import TYPE_BY_NAME

if TYPE_CHECKING:
    from comity.server.driver import AsyncioDriver

REQUIRED_HEADER = "X-Requested-With"
"""A page of another site can set this header only after a CORS preflight, which the admin port rejects."""
MAX_CONCURRENT_REQUESTS = 4
TIMEOUT_S = 15.0
HEADERS = (
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("content-security-policy", "default-src 'none'; frame-ancestors 'none'"),
)
_STATUS_BY_ERROR_CODE = {"NOPERM": 403, "NOAUTH": 403, "ERR": 400, "WRONGTYPE": 409}
"""Any other error means that the cluster cannot answer now, which is status 503."""
_CURSOR = re.compile(rb"([0-9]{1,20}(-[0-9]{1,20})?|x[0-9a-f]{2,2050})?")

Parameters = dict[str, bytes]
Query = Callable[[Session], Awaitable[queries.Json]]


class KeyBrowser:
    """Handles the key browser's requests, after the admin port has authenticated them."""

    def __init__(self, driver: AsyncioDriver, exposure: Exposure, allowed_hosts: Collection[str]) -> None:
        self.driver = driver
        self.exposure = exposure
        self.allowed_hosts = allowed_hosts
        self._running = 0

    def refusal(self, request: Request, rights: Permissions) -> str:
        """Return why a request may not see keys or values, or "" if the user's ACL decides."""
        return self.exposure.refusal(request, anonymous=rights.user.nopass, allowed_hosts=self.allowed_hosts)

    async def keys(self, request: Request, rights: Permissions) -> Response:
        """Respond with a page of the keys that match `?match=` and `?type=`, by prefix with `?group=1`."""
        return await self._respond(request, rights, _search_query, ("match", "type", "group"))

    async def key(self, request: Request, rights: Permissions) -> Response:
        """Respond with a page of the value of `?key=`, or with its `?element=` from `?offset=` on."""
        return await self._respond(request, rights, _read_query, ("key", "element", "offset"))

    async def _respond(
        self,
        request: Request,
        rights: Permissions,
        parse: Callable[[Parameters], Query],
        names: Collection[str],
    ) -> Response:
        address, audit = f"{request.remote}:admin", self.driver.host.clients.audit
        refusal = self.refusal(request, rights)
        if not refusal and REQUIRED_HEADER.lower() not in request.headers:
            refusal = f"this route requires the header {REQUIRED_HEADER}, with any value"
        if refusal:
            self.driver.enter(lambda: audit.record(DENIED, rights.name, address, request.path, allowed=False))
            return error_response(403, refusal)
        if self._running >= MAX_CONCURRENT_REQUESTS:
            return error_response(429, "too many key browser requests are in progress; try again")
        try:
            parameters = _parse_parameters(request.query, ("db", *names, "cursor"))
            content = await self._run(parse(parameters), int(parameters.get("db", b"0")), rights, address)
            response = json_response(content)
        except ValueError as error:
            response = error_response(400, f"invalid request: {error}")
        except CommandFailed as error:
            response = error_response(
                _STATUS_BY_ERROR_CODE.get(str(error).partition(" ")[0], 503), str(error)
            )
        except TimeoutError:
            response = error_response(504, f"timed out after {TIMEOUT_S:g} s")
        return msgspec.structs.replace(response, headers=HEADERS)

    async def _run(self, query: Query, database: int, rights: Permissions, address: str) -> queries.Json:
        session = Session(self.driver, rights, address)
        self._running += 1
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await session.select(database)
                return await query(session)
        finally:
            self._running -= 1
            session.close()


def _parse_parameters(query: str, names: Collection[str]) -> Parameters:
    """Parse a query string, and check the parameters that both routes have. Raises `ValueError`."""
    pairs = parse_qsl(query, keep_blank_values=True, encoding="latin-1")
    parameters = {name: value.encode("latin-1") for name, value in pairs}
    if len(parameters) < len(pairs) or not parameters.keys() <= set(names):
        raise ValueError(f"the parameters are {', '.join(names)}, each at most once")
    if not re.fullmatch(rb"[0-9]{1,9}", parameters.get("db", b"0")):
        raise ValueError("db must be a database number")
    if not _CURSOR.fullmatch(parameters.get("cursor", b"")):
        raise ValueError("cursor must come from the previous page")
    return parameters


def _search_query(parameters: Parameters) -> Query:
    pattern = unescape_pattern(parameters.get("match", b"")) or b"*"
    type_name = parameters.get("type", b"").decode("latin-1")
    if len(pattern) > queries.MAX_KEY_BYTES:
        raise ValueError(f"the pattern exceeds {queries.MAX_KEY_BYTES} bytes")
    if type_name and type_name not in TYPE_BY_NAME:
        raise ValueError(f"type must be one of {', '.join(TYPE_BY_NAME)}")
    cursor, group = parameters.get("cursor", b""), parameters.get("group", b"0")
    if group not in (b"0", b"1"):
        raise ValueError("group must be 0 or 1")
    return lambda session: queries.search(session, pattern, type_name, cursor, by_prefix=group == b"1")


def _read_query(parameters: Parameters) -> Query:
    if "key" not in parameters:
        raise ValueError("key is required")
    key = unescape(parameters["key"])
    if len(key) > queries.MAX_KEY_BYTES:
        raise ValueError(f"the key exceeds {queries.MAX_KEY_BYTES} bytes; read it on the Redis port")
    cursor, offset = parameters.get("cursor", b""), parameters.get("offset", b"")
    if not re.fullmatch(rb"[0-9]{0,12}", offset):
        raise ValueError("offset must be a number of bytes")
    if element := parameters.get("element", b"").decode("latin-1"):
        return lambda session: queries.read_element(session, key, cursor, element, int(offset or b"0"))
    if offset:
        raise ValueError("offset requires element")
    return lambda session: queries.read(session, key, cursor)
