"""Has the nodes record what etcd's clients do, under each client's user and address."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from comity.etcd.connections import Word
from comity.etcd.link import Link
from comity.etcd.wire.calls import Caller, CallError
from comity.store.compat.arguments import SYNTAX_ERROR_TEXT

Credential = tuple[Word, ...]
"""The words by which a node identifies a caller. There are none for an anonymous one."""


def is_from_earlier_release(error: CallError) -> bool:
    """Return whether COMITY.IDENTIFY has failed because the node knows only its credentials."""
    return error.message.endswith(SYNTAX_ERROR_TEXT.decode().removeprefix("ERR"))


@dataclass
class _Denials:
    report: asyncio.Task[None]
    count: int = 0


class Audit:
    """Each method returns once a node has taken the record, so reports cannot pile up."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._unreported: dict[tuple[Caller, frozenset[bytes]], _Denials] = {}

    async def report_certificate(self, caller: Caller) -> None:
        """Record a login with a client certificate. Raise `CallError`."""
        await self._report(caller, "LOGIN", caller.certificate_user, caller.certificate_issued_ms)

    async def report_commands(self, caller: Caller, credential: Credential, names: frozenset[bytes]) -> None:
        """Record commands that are about to run. Raise `CallError`, and then they must not."""
        await self._report(caller, "RUN", b",".join(names), *credential)

    async def report_denial(self, caller: Caller, credential: Credential, needed: frozenset[bytes]) -> None:
        """Record a denied call. Those that have shared a check share a report, so a flood costs little."""

        async def report() -> None:
            count = self._unreported.pop((caller, needed)).count
            with suppress(CallError):
                await self._report(caller, "DENIED", b",".join(needed), count, *credential)

        if (denials := self._unreported.get((caller, needed))) is None:
            denials = self._unreported[caller, needed] = _Denials(asyncio.create_task(report()))
        denials.count += 1
        await asyncio.shield(denials.report)

    async def _report(self, caller: Caller, *words: Word) -> None:
        try:
            await self._link.others.submit(("COMITY.IDENTIFY", caller.address, self._link.key, *words))
        except CallError as error:
            if not is_from_earlier_release(error):
                raise
