"""One front: its services on a port, and the tasks that run beside them."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from typing import Any
from urllib.parse import urlsplit

from comity.etcd.access import Access
from comity.etcd.errors import RefusedError
from comity.etcd.health import Health
from comity.etcd.kv import KeyValues
from comity.etcd.leases import Leases
from comity.etcd.link import Link
from comity.etcd.members import Members, version_page
from comity.etcd.metrics import Metrics
from comity.etcd.options import FrontOptions
from comity.etcd.ranges import Listings
from comity.etcd.renumbering import RenewableWatches
from comity.etcd.space import Space
from comity.etcd.ticks import Ticker
from comity.etcd.upkeep import Upkeep
from comity.etcd.wire.calls import CallError, Service
from comity.etcd.wire.limits import Limits
from comity.etcd.wire.server import serve
from comity.ops.redis_connection import explain_error
from comity.server.errors import StartError
from comity.server.listener import bind
from comity.server.tls import Tls

RETRY_INTERVAL_S = 0.2
WATCH_INTERVAL_S = 5.0
"""How often the front checks its keyspace, and logs a change of the cluster's state."""
LEAVE_TIMEOUT_S = 3.0
"""It outlasts a usual election, because a front that fails to leave counts as down."""


class Front:
    """A front, which has bound its port. The constructor and `run` raise `StartError`."""

    def __init__(self, options: FrontOptions, log_event: Callable[..., None]) -> None:
        self.options, self._log_event = options, log_event
        self._tls = Tls(options.secrets, optional=False, log_event=log_event) if options.secrets else None
        self._sockets = bind(options.listen, "etcd", "--listen")
        self.port: int = self._sockets[0].getsockname()[1]
        self.url = options.advertised_url(self.port)
        self.link = link = Link(options.url, options.keyspace, self.url)
        self.access = access = Access(link, needs_login=options.needs_login)
        name = options.name or urlsplit(self.url).netloc
        self._members = members = Members(link, access, self.url, name, self._has_valid_certificate)
        ticker, memory = Ticker(link), Listings(link)
        leases = Leases(link, access, ticker, memory)
        values = KeyValues(link, access, ticker, memory, options.max_txn_ops)
        watches = RenewableWatches(link, access)
        space = Space(link, access, members.find_leader)
        self._upkeep = Upkeep(link, options.space, log_event)
        self.service = Service(
            unary=values.methods | leases.methods | members.methods | space.methods | access.methods,
            streaming={
                "LeaseKeepAlive": access.keeping_token(leases.keep_alive),
                "Watch": access.keeping_token(watches.watch),
            },
            pages={"/version": version_page, **Health(link, space.fullness).pages},
            knows=access.knows,
        )
        metrics = Metrics(self.service, link, access, watches)
        self.service.pages["/metrics"], self.service.on_call_ended = metrics.page, metrics.count_call
        self._background: list[Callable[[], Coroutine[Any, Any, None]]] = [
            ticker.run_clock,
            ticker.run_sweeps,
            members.run,
            watches.run,
            self._upkeep.run,
            self._watch_cluster,
        ]
        self._logged_problem = ""

    async def run(self, on_ready: Callable[[], None]) -> None:
        """Serve until cancelled. Calls fail until the cluster answers, and then `on_ready` is called."""
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self.link.close)
            if self._tls is not None:
                self._tls.watch()
                stack.callback(self._tls.close)
            hosts = (urlsplit(self.url).hostname or "",)
            limits = Limits(request_bytes=self.options.max_request_bytes, txn_ops=self.options.max_txn_ops)
            server = serve(
                self._sockets,
                self.service,
                log_event=self._log_event,
                tls=self._tls,
                limits=limits,
                allowed_hosts=hosts,
            )
            stack.push_async_callback(server.close)
            await self._wait_for_cluster()
            stack.push_async_exit(self._leave)
            await self._members.register()
            await self._upkeep.check()
            async with asyncio.TaskGroup() as tasks:
                for each in self._background:
                    tasks.create_task(each())
                on_ready()

    async def _wait_for_cluster(self) -> None:
        while True:
            try:
                await self.link.current_revision()
                return await self.access.check_own_user()
            except RefusedError as error:
                raise StartError(error.reason) from None
            except CallError:
                self._log_problem()
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def _watch_cluster(self) -> None:
        while True:
            self._log_problem()
            await asyncio.sleep(WATCH_INTERVAL_S)
            with suppress(CallError):
                await self.link.check_place()

    def _log_problem(self) -> None:
        problem = "" if self.link.problem is None else explain_error(self.link.problem)
        if problem and problem != self._logged_problem:
            self._log_event("waiting for the cluster", reason=problem)
        elif self._logged_problem and not problem:
            self._log_event("the cluster serves the front")
        self._logged_problem = problem

    def _has_valid_certificate(self) -> bool:
        return self._tls is None or time.time() < self._tls.expires_s

    async def _leave(self, cause: type[BaseException] | None, *_: object) -> None:
        """A front that crashes stays in the roster, so that it is missed."""
        if cause is asyncio.CancelledError:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._members.leave(), LEAVE_TIMEOUT_S)
