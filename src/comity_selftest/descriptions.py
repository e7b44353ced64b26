"""For the report, what the clients in a case of each workload do."""

from comity.cli.progress import pluralize
from comity.simulator.settings import Case


def rounds(case: Case) -> str:
    steps = sum(len(session.steps) for each in case.rounds for session in each.sessions)
    return f"{pluralize(steps, 'generated step')} in {pluralize(len(case.rounds), 'round')}"


def bystanders(case: Case) -> str:
    assert case.bystanders
    return f"{pluralize(len(case.bystanders.operations), 'operation')} of bystanders and their neighbours"


def load(case: Case) -> str:
    assert case.load
    clients = sum(each.clients for each in case.load.traffic)
    return f"the load {case.load.theme!r} from {pluralize(clients, 'client')}"


def sentinels(case: Case) -> str:
    return f"Sentinel clients during: {', '.join(case.sentinels)}"


def attachments(case: Case) -> str:
    return f"clients of a backend during: {', '.join(case.attachments)}"


def messages(case: Case) -> str:
    return f"clients of several processes during: {', '.join(case.messages)}"


def rollbacks(case: Case) -> str:
    return f"producers during the rollback of {case.rollback}"


def rewinds(case: Case) -> str:
    assert case.rewind
    return f"clients and readers of feeds during a restore ({case.rewind.replication})"


def revisions(case: Case) -> str:
    assert case.revisions
    return f"clients of a revisioned map with {pluralize(case.revisions.fronts, 'front')}"


def combined(case: Case) -> str:
    assert case.combined
    store = " and an etcd store" if case.combined.store else ""
    return f"{pluralize(len(case.combined.actions), 'action')} beside a backup{store}"


def sweeps(case: Case) -> str:
    assert case.sweeps
    return f"the script {case.sweeps.listing!r} while keys expire"


def queues(case: Case) -> str:
    return f"the jobs of {pluralize(len(case.queues), 'worker')}"


def lookalikes(case: Case) -> str:
    return f"{pluralize(len(case.lookalikes), 'pair')} of similar requests"
