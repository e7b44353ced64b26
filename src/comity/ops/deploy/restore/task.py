"""Turns the decision of `comity deploy restore` into a plan.

It works on a draft, so planning leaves the deployment as it is.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from comity.ops.deploy import backup_environment, checks, faults, fronts, observation, programs
from comity.ops.deploy.deployment import Deployment, NewHost, Node, by_host
from comity.ops.deploy.drafts import DraftPlan, draft_of
from comity.ops.deploy.host import Host
from comity.ops.deploy.plan import Plan, Report, refuse
from comity.ops.deploy.programs import Release
from comity.ops.deploy.restore.choice import NoProgramError, addresses_in
from comity.ops.deploy.restore.decision import (
    Continue,
    Finished,
    Refuse,
    Situation,
    Start,
    decide,
    is_under_way,
    recovery_point_ms,
    title_of,
    under_way_error,
)
from comity.ops.deploy.restore.hosts import check_hosts, choose_nodes, find_backup, old_servers, readers
from comity.ops.deploy.restore.record import AGAIN_ADVICE, FINISHED, Record, Request, read_record
from comity.ops.deploy.restore.steps import Steps
from comity.ops.deploy.restore.survey import has_leader, survey
from comity.ops.hosts import backup
from comity.ops.hosts.creation import tolerance_warning


def plan_restore(
    deployment: Deployment,
    hosts: Sequence[NewHost],
    request: Request,
    *,
    package: Path | None = None,
    backup_options: Path | None = None,
    again: bool = False,
) -> Plan:
    """Plan a restore, or what remains of the last one if that had the same `request`."""
    if not backup.target_of(deployment.pki.path):
        refuse(
            f"{deployment.path} has no backup; run comity init --backup URL, and put the backup's key in "
            f"{backup.FOLDER}/backup.key there",
            2,
        )
    if request.practice and (request.target or request.engines):
        refuse("--practice starts no cluster; leave out --backup and --engines", 2)
    if request.engines and request.skip_external:
        refuse("--engines takes over what --skip-external leaves out; pass one of them", 2)
    release = Release.at(package) if package else None
    options = backup_environment.read(backup_options) if backup_options else ""
    planner = _Planner(deployment, hosts, request, release, options, again)
    try:
        return planner.plan()
    except NoProgramError as error:
        return _plan_reader(error.host, release, planner.plan)


def require_finished(deployment: Deployment) -> None:
    """Refuse in the middle of a restore, when a node that is started may have no data."""
    last = read_record(deployment.path)
    if last and last.stage != FINISHED and is_under_way(last, has_leader=has_leader(deployment)):
        refuse(under_way_error(deployment.path))


@dataclass(frozen=True)
class _Planner:
    """The arguments of one command. `options` are the contents of --backup-env."""

    deployment: Deployment
    hosts: Sequence[NewHost]
    request: Request
    release: Release | None
    options: str
    again: bool

    def plan(self) -> Plan:
        draft, request = draft_of(self.deployment), self.request
        draft.logins.nodes |= {each.address: each.host.destination for each in self.hosts}
        hosts_to_ask = partial(readers, draft, self.hosts, self.release, self.options)
        situation = survey(draft, request, hosts_to_ask, again=self.again)
        # After a practice, later tasks must not look for its spare hosts.
        plan = Plan("") if request.practice else DraftPlan("", deployment=self.deployment, draft=draft)
        match decision := decide(situation, request, again=self.again):
            case Refuse(reason, exit_code):
                refuse(reason, exit_code)
            case Finished(record):
                plan.add(
                    "test the cluster", partial(draft.cluster.verify, [at.id for at in draft.gateways()])
                )
                fronts.plan_update(plan, draft, self.release)
                plan.result = f"{title_of(record)} has finished already; {AGAIN_ADVICE}"
            case Continue():
                self._plan_rest(plan, draft, decision)
            case Start():
                self._plan_new(plan, draft, situation, decision)
        return plan

    def _plan_rest(self, plan: Plan, draft: Deployment, decision: Continue) -> None:
        last = decision.record
        assert last.restored is not None
        draft.logins.backup = draft.chosen_backup_host or last.backup_host or draft.logins.backup
        steps = Steps(draft, replace(last, backup_host=draft.logins.backup), self.options, plan)
        plan.warnings.append(f"this continues {title_of(last)}; to start over, pass --again")
        for node in steps.nodes:
            checks.check_host(draft, node, may_be_blank=True)
        if decision.moves_data:
            steps.plan_programs(self.release)
            steps.plan_swap(self.release, last.restored.at_ms)
        steps.plan_start(self.release)

    def _plan_new(self, plan: Plan, draft: Deployment, situation: Situation, start: Start) -> None:
        request = self.request
        old = old_servers(self.deployment, draft)
        checks.check_directory(draft, old)
        chosen = choose_nodes(draft, self.hosts, is_practice=request.practice)
        options = next((each.options for each in readers(draft, self.hosts, self.release, self.options)), "")
        holder = start.found.host if start.found else None
        source = find_backup(draft, start.source, options, list(chosen), old, holder)
        at_ms = recovery_point_ms(situation, request, start, source)
        # The node on the backup's host needs no copy of it.
        nodes = sorted(chosen, key=lambda each: str(each.host) != str(source.host))
        addresses = {each.address for each in nodes}
        record = Record(
            request=request,
            stamp=start.stamp,
            source=start.source,
            target=start.target,
            nodes=[(each.id, chosen[each]) for each in nodes],
            retired=[(each.id, each.address) for each in old if each.address not in addresses],
            gateways=[(each.id, each.address) for each in draft.gateways() if each not in nodes],
            backup_host=draft.logins.backup,
            source_host=source.host.destination,
            replaced={start.source: at_ms or 0},
        )
        _note_replaced(record, draft, start, old, nodes)
        steps = Steps(draft, record, self.options, plan)
        plan.warnings += start.warnings
        check_hosts(plan, draft, nodes, source)
        steps.plan_programs(self.release)
        if request.practice:
            plan.warnings += faults.present_faults(self.deployment)
            steps.plan_practice(source, self.release, at_ms)
        else:
            plan.warnings += filter(None, [tolerance_warning(len(by_host(nodes)), draft.per_host)])
            plan.warnings += [
                f"{each} becomes a server, which votes and stores all data; if it should not, leave it out"
                for each in nodes
                if each.is_gateway
            ]
            steps.plan_replacement(source, self.release, at_ms)


def _note_replaced(
    record: Record, deployment: Deployment, start: Start, old: Sequence[Node], new: Sequence[Node]
) -> None:
    """Record which backups the restore ends, and which of them it cannot be sure of."""
    reached = {each.address for each in (*old, *new) if deployment.can_reach(each)}
    for found in start.replaced:
        url = found.generation.url
        record.replaced[url] = max(record.replaced.get(url, 0), found.generation.last_ms)
        if reached.isdisjoint(addresses_in(found) or (each.address for each in old)):
            record.unseen.append(url)
    for _, service in observation.backup_services(deployment):
        if installed := backup.target_in(service.target_line).rstrip("/"):
            record.replaced[installed] = 0


@dataclass(kw_only=True)
class _Preparation(Plan):
    """Steps that lose nothing, and without which the `rest` cannot be planned."""

    rest: Callable[[], Plan]

    def run(self, report: Report, agrees: Callable[[], bool], begin: Callable[[], object] = str) -> None:
        super().run(report, agrees)
        plan = self.rest()
        plan.show(report)
        plan.run(report, agrees, begin)
        self.result = plan.result


def _plan_reader(host: Host, release: Release | None, rest: Callable[[], Plan]) -> Plan:
    """Plan to give a blank host the program that reads a bucket, and then to make the restore's own plan."""
    if release is None:
        refuse(f"{host} has no working comity; pass a wheel as --package, or install it in /opt/comity")
    programs.check(host, programs.survey(host, release), release)
    plan = _Preparation("reading the backup", rest=rest)
    plan.add(f"put {release} on {host}, to read the backup", partial(programs.put, host, release))
    plan.warnings.append("the rest of the plan depends on the backup; it is shown before the restore begins")
    return plan
