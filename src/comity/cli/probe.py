"""`comity watch`: does a running cluster keep its promises?"""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from comity.cli.options import AsJson, Url
from comity.ops.local.parent import Parent
from comity.ops.node_status import NobodyAnswers, survey
from comity.ops.redis_connection import fail

if TYPE_CHECKING:
    from comity.ops.probe.keyspace import KeyspaceProbe
    from comity.ops.probe.sessions import Session

RATE = 10.0
LOOK_S = 5.0
"""How often the cluster is asked for its nodes and keyspaces."""
TELL_S = 2.0
"""No node is told more often how a keyspace is."""


def watch(
    url: Url = "",
    rate: Annotated[
        float, typer.Option(min=0.1, max=1000, help="Total operations per second across all keyspaces.")
    ] = RATE,
    keyspace: Annotated[list[str] | None, typer.Option(help="Probe only this keyspace. Repeatable.")] = None,
    keep: Annotated[
        Path, typer.Option(help="Directory for the histories of violations, for use with `comity check`.")
    ] = Path("comity-watch"),
    seconds: Annotated[
        float, typer.Option(min=0, help="Stop after this many seconds; 0 runs until interrupted.")
    ] = 0.0,
    as_json: AsJson = False,
    stop_with_parent: Annotated[
        int, typer.Option(metavar="PID", help="Stop when this parent process exits; 0 disables the check.")
    ] = 0,
) -> None:
    """Continuously check that a running cluster meets its consistency guarantees.

    The probe reads and writes a few keys of its own in every keyspace, through all nodes, and checks the
    history as `comity check` does. The dashboard and `comity top` show the results. Exits with status 1
    if it detected a violation.

    \b
    Example:
        comity probe --url redis://127.0.0.1:7001 --seconds 60
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        nodes = _sessions(url, [])
    except ValueError as error:
        fail("probe", str(error), 2)
    except NobodyAnswers as error:
        fail("probe", str(error), 1)
    watcher = Watcher(url, rate, keyspace or [], keep, as_json, nodes)
    watcher.look()
    if missing := set(keyspace or ()) - watcher.watched.keys():
        fail("probe", f"keyspace {min(missing)!r} does not exist; see `comity keyspace list`", 2)
    typer.echo(f"comity probe: {rate:g} operations per second on {len(nodes)} nodes", err=True)
    ended_s = time.monotonic() + seconds if seconds else float("inf")
    parent = Parent(stop_with_parent)
    try:
        while time.monotonic() < ended_s and not parent.gone:
            watcher.step()
    except KeyboardInterrupt:
        pass
    finally:
        watcher.close()
        watcher.sum_up()
    raise typer.Exit(1 if watcher.broken else 0)


def _sessions(url: str, known: Sequence[Session]) -> list[Session]:
    """One for each member, those that are there already among them."""
    from comity.ops.probe.sessions import Session

    at = {(session.node, session.address): session for session in known}
    members = [(each.node, each.redis) for each in survey(url) if each.redis]
    return [at.get(member) or Session(*member) for member in members]


class Watcher:
    """Turns to one keyspace after the other."""

    def __init__(
        self, url: str, rate: float, only: Sequence[str], keep: Path, as_json: bool, nodes: list[Session]
    ) -> None:
        self.url = url
        self.rate = rate
        self.only = only
        self.keep = keep
        self.as_json = as_json
        self.nodes = nodes
        self.broken = 0
        self.watched: dict[str, KeyspaceProbe] = {}
        self._pool = ThreadPoolExecutor(4)
        self._looked_s = float("-inf")
        self._told_s: dict[str, float] = {}
        self._waiting: list[KeyspaceProbe] = []

    def close(self) -> None:
        """End all connections."""
        self._pool.shutdown()
        for session in self.nodes:
            session.close()

    def step(self) -> None:
        """One burst at the keyspace whose turn it is, then a rest."""
        began_s = time.monotonic()
        if began_s - self._looked_s > LOOK_S:
            self.look()
        if not self._waiting:
            self._waiting = list(self.watched.values())
        operations = 1
        if self._waiting:
            watched = self._waiting.pop(0)
            operations = watched.burst(self.nodes, self._pool)
            if not watched.judge():
                self.broken += 1
                self._say(watched)
            self._tell(watched)
        time.sleep(max(0.0, operations / self.rate - (time.monotonic() - began_s)))

    def sum_up(self) -> None:
        """Say in the end what was found."""
        for watched in self.watched.values():
            verdict = watched.verdict
            if self.as_json:
                typer.echo(msgspec.json.encode(verdict).decode())
                continue
            words = "verified" if verdict.holds else f"VIOLATED, see {verdict.history}"
            away = (
                f", unavailable for {verdict.unavailable_ms / 1000:.1f} s" if verdict.unavailable_ms else ""
            )
            typer.echo(
                f"{verdict.keyspace}: {verdict.level} {words}, {verdict.operations:,} operations{away}"
            )

    def look(self) -> None:
        """Which nodes and keyspaces are there? Where nobody answers, those of before."""
        from comity.ops.probe.keyspace import KeyspaceProbe

        self._looked_s = time.monotonic()
        try:
            self.nodes = _sessions(self.url, self.nodes)
        except NobodyAnswers:
            return
        levels = self._keyspaces()
        for name, level in levels.items():
            known = self.watched.get(name)
            if (not self.only or name in self.only) and (known is None or known.level != level):
                self.watched[name] = KeyspaceProbe(name, level, self.keep)
        for name in self.watched.keys() - levels.keys():
            del self.watched[name]

    def _keyspaces(self) -> dict[str, str]:
        """The level of each that is there; those of before where nobody says."""
        from comity.ops.probe.sessions import Refused, Unknown

        for session in self.nodes:
            try:
                rows = session.ask("KEYSPACE", "LIST")
            except (Refused, Unknown):
                continue
            return {
                name: level
                for name, _, level, state in rows
                if state not in ("creating", "dropping", "signed")
            }
        return {name: watched.level for name, watched in self.watched.items()}

    def _tell(self, watched: KeyspaceProbe) -> None:
        """Have every node know."""
        from comity.ops.probe.sessions import Refused, Unknown

        now_s = time.monotonic()
        if now_s - self._told_s.get(watched.name, 0.0) < TELL_S:
            return
        self._told_s[watched.name] = now_s
        told = msgspec.json.encode(watched.verdict).decode()
        for session in self.nodes:
            try:
                session.ask("COMITY.VERDICT", told)
            except (Refused, Unknown):
                continue  # Another node may know.

    def _say(self, watched: KeyspaceProbe) -> None:
        """A promise was broken."""
        analysis = watched.analysis
        assert analysis is not None
        if self.as_json:
            typer.echo(
                json.dumps({"keyspace": watched.name, "history": str(watched.kept), **analysis.to_json()})
            )
        else:
            typer.echo(f"keyspace {watched.name} is not {watched.level}: {analysis.explanation}")
            typer.echo(f"  inspect the history: comity check {watched.kept}")
