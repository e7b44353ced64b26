"""Lets a task plan on a copy of the deployment, which takes effect only once the operator has agreed."""

from collections.abc import Callable
from copy import copy, deepcopy
from dataclasses import dataclass

from comity.ops.deploy.deployment import Deployment
from comity.ops.deploy.plan import Plan, Report


def draft_of(deployment: Deployment) -> Deployment:
    """Return a copy with its own description, certificates and logins. The two share the hosts' facts."""
    draft = copy(deployment)
    draft.logins, draft.pki = deepcopy(deployment.logins), deepcopy(deployment.pki)
    vars(draft).pop("cluster", None)  # It would ask the original's members.
    return draft


@dataclass(kw_only=True)
class DraftPlan(Plan):
    """A plan whose steps work on a draft."""

    deployment: Deployment
    draft: Deployment

    def run(self, report: Report, agrees: Callable[[], bool], begin: Callable[[], object] = str) -> None:
        """Make the draft the deployment's state just before `begin`."""

        def adopt() -> None:
            self.draft.task = self.deployment.task
            # The steps hold one object and the caller the other, and each must see the other's changes.
            self.deployment.__dict__ = self.draft.__dict__
            begin()

        super().run(report, agrees, adopt)
