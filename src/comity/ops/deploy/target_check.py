"""Tries a backup's target before a task relies on it."""

import re
import sys
from collections.abc import Mapping

from comity.backup.targets import local_path_of
from comity.ops.deploy import backup_environment
from comity.ops.deploy.deployment import OPTIONS_COPY, Deployment
from comity.ops.deploy.host import Host, TargetFacts
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.remote import probe
from comity.ops.deploy.remote.agent_program import parse_environment
from comity.ops.hosts import backup
from comity.ops.hosts.layout import BACKUP_OPTIONS_FILE

_SECRET_NAME = re.compile("KEY|SECRET|TOKEN|PASSWORD|SAS|CONNECTION", re.IGNORECASE)
_FAILS_ANYWHERE = re.compile(r"\b(NoSuchBucket|InvalidAccessKeyId|SignatureDoesNotMatch)\b")


def check_target(
    plan: Plan, deployment: Deployment, host: Host, url: str, options: str, *, is_new: bool
) -> None:
    """Refuse a target that the backup on `host` could not use. If the host cannot tell yet, add a step that
    asks it again. `options` are those of --backup-env. A cluster that `is_new` has no backup anywhere.
    """
    variables = parse_environment(options or _present_options(deployment, host))
    directory = str(local_path_of(url) or "")
    if variables.get("BACKUP_URL", url) != url:
        plan.warnings.append(f"the backup's environment sets BACKUP_URL, so {url} is not used or tried")
        return

    def judge(found: TargetFacts, place: object) -> None:
        if found.error:
            advice = "" if directory else "\ncheck the URL, and the variables of --backup-env FILE"
            refuse(f"on {place}: {redacted(found.error, variables)}{advice}")
        if found.has_backup and is_new:
            refuse(f"{url} holds the backup of another cluster; choose a different target, or restore it")

    def try_on_host() -> None:
        if (found := host.try_target(url, directory, variables)).is_tried:
            judge(found, host)
        else:
            deployment.report(f"  not tried, because {found.error}")

    if (found := host.try_target(url, directory, variables)).is_tried:
        judge(found, host)
    elif found.error == probe.NO_PROGRAM:
        judge(_try_from_here(url, variables), "this machine")
        plan.add(f"try {url} on {host}", try_on_host)
    else:
        plan.warnings.append(f"{url} has not been tried on {host}, because {found.error}")


def _present_options(deployment: Deployment, host: Host) -> str:
    """Return the variables of the host, or else those that it will inherit."""
    copy = deployment.path / backup.FOLDER / OPTIONS_COPY
    for each in (host, *filter(deployment.can_reach, deployment.former_backup_hosts())):
        if text := each.read(BACKUP_OPTIONS_FILE):
            source = f"{BACKUP_OPTIONS_FILE} on {each}"
            deployment.report(f"the backup uses {source}; to replace that file, pass --backup-env")
            break
    else:
        source, text = str(copy), copy.read_text(errors="replace") if copy.exists() else ""
    return backup_environment.without_ignored(text, source, deployment.report)


def _try_from_here(url: str, variables: Mapping[str, str]) -> TargetFacts:
    """Return only what is true on any machine. This one may have other routes and rights than the host."""
    own = {name: value for name, value in variables.items() if name.startswith("AWS_")}
    if url.startswith("s3:") and own.get("AWS_ACCESS_KEY_ID") and own.get("AWS_SECRET_ACCESS_KEY"):
        found = TargetFacts(**probe.try_bucket([sys.executable], url, own, timeout_s=10))
        if not found.error or _FAILS_ANYWHERE.search(found.error):
            return found
    return TargetFacts()


def redacted(text: str, variables: Mapping[str, str]) -> str:
    """Hide the secrets of the backup's environment in a store's error."""
    secrets = [value for name, value in variables.items() if _SECRET_NAME.search(name)]
    for word in sorted(" ".join(secrets).split(), key=len, reverse=True):
        text = re.sub(rf"(?<!\w){re.escape(word)}(?!\w)", "***", text)
    return re.sub(r"(?<=://)[^/\s]*(?=@)|(?<=\?)\S+", "***", text)  # A password or a signature in a URL.
