"""`comity alerts`: list active alerts, and silence or unsilence them."""

import json
import time
from datetime import UTC, datetime
from typing import Annotated

import typer

from comity.cli.errors import execute_or_exit, exit_on_invalid_value, fail, warn_of_lost_quorum
from comity.cli.options import AsJson, Url, complete_from
from comity.formats.escaping import one_line
from comity.observe.cluster_view import ClusterView, alerts_in, decode_cluster
from comity.observe.messages import shown_subject
from comity.observe.tolerant import Reply
from comity.parsing.scalars import parse_whole_duration

SILENCES_SETTING = "comity-alerts-off"
"""The setting that lists the silenced alerts, each as `RULE` or `RULE@END` with the end in Unix seconds."""

MAX_SILENCE_DAYS = 1_000_000
"""A longer silence could end after the last year that can be printed."""


def _alert_rule_names() -> list[str]:
    from comity.node.runtime.alert_rules import RULES

    return [rule.name for rule in RULES]


def alerts(
    url: Url = "",
    silence: Annotated[
        str,
        typer.Option(metavar="ALERT", help="Silence this alert.", autocompletion=_alert_rule_names),
    ] = "",
    duration: Annotated[
        str,
        typer.Option(
            "--for",
            help="Duration of the silence: 30m, 2h, 7d.",
            autocompletion=complete_from("30m", "2h", "1d"),
        ),
    ] = "2h",
    hear: Annotated[
        str,
        typer.Option(
            "--unsilence",
            "--unsilence",
            metavar="ALERT",
            help="End the silence of this alert.",
            autocompletion=_alert_rule_names,
        ),
    ] = "",
    as_json: AsJson = False,
) -> None:
    """List active alerts and how to resolve them.

    Exits with status 1 if any alert is active, except those that only remind you to finish an upgrade.

    \b
    Example:
        comity alerts
        comity alerts --silence slow-disk --for 2h
    """
    from comity.node.runtime.alert_rules import RULES, remedy_for

    if silence or hear:
        _update_silences(url, silence, duration, hear)
    reply: Reply = json.loads(execute_or_exit("alerts", url, "COMITY.CLUSTER"))
    status = decode_cluster(reply)
    lost = status.quorum_lost  # Without a quorum, most alerts cannot fire or resolve.
    is_cut_off = bool(lost)
    if other := _view_of_ready_node(url, status):
        first, reply, status, lost = status.node, other, decode_cluster(other), ""
        typer.echo(f"node {first} is not ready, so node {status.node} was asked", err=True)
    if as_json:
        typer.echo(json.dumps(alerts_in(reply)))
    else:
        for each in status.alerts:
            remedy = remedy_for(each.rule, each.subject, status.remedies, status.in_container)
            text = one_line(f"{each.rule}, {shown_subject(each.subject)}: {each.text}")
            typer.secho(
                f"{_format_time(each.since_ms // 1000)}  {text}",
                fg="red",
            )
            if remedy:
                typer.echo(f"    {remedy}")
        if not (status.alerts or lost):
            typer.echo("no active alerts")
        for rule, until_s in status.silences.items():
            typer.echo(f"{rule} is silenced" + (f" until {_format_time(until_s)}" if until_s else ""))
    warn_of_lost_quorum("alerts", lost)
    active = {each.rule for each in status.alerts}
    raise typer.Exit(1 if is_cut_off or active - {rule.name for rule in RULES if rule.is_reminder} else 0)


def _view_of_ready_node(url: str, view: ClusterView) -> Reply | None:
    """If `view` is from a node that is not ready, and may thus be outdated, return that of one that is."""
    from comity.node.runtime.messages.core import sample_in
    from comity.ops.node_status import NoNodeReachableError, query_members, query_reports

    own = [row for row in view.nodes if row.node == view.node]
    if any(row.sight and sample_in(row.sight).ready for row in own):
        return None
    try:
        ready = [each for each in query_members(url) if each.is_ready]
    except NoNodeReachableError:
        return None
    return next((each.cluster for each in query_reports(ready[:1])), None)


def _update_silences(url: str, silence: str, duration: str, hear: str) -> None:
    """Add or remove a silence in the cluster's settings."""
    for rule in filter(None, (silence, hear)):
        if rule not in _alert_rule_names():
            fail("alerts", f"unknown alert {rule!r}; choose one of {', '.join(_alert_rule_names())}", 2)
    with exit_on_invalid_value("alerts", "--for"):
        length_s = parse_whole_duration(duration, "s", needs_unit=True)
    if length_s > MAX_SILENCE_DAYS * 86_400:
        fail("alerts", f"--for is {duration!r}; the maximum is {MAX_SILENCE_DAYS}d", 2)
    silences = decode_cluster(execute_or_exit("alerts", url, "COMITY.CLUSTER")).silences
    silences.pop(hear, None)
    if silence:
        silences[silence] = int(time.time()) + length_s
    words = [f"{rule}@{until_s}" if until_s else rule for rule, until_s in silences.items()]
    execute_or_exit("alerts", url, "CONFIG", "SET", SILENCES_SETTING, " ".join(words))


def _format_time(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="minutes").replace("+00:00", "Z")
