"""Transfers between two databases, in a process that kills itself before or after a given step."""

import os
import signal
from contextlib import contextmanager
from functools import partial

import psycopg
from sqlalchemy import create_engine
from sqlalchemy.orm import Session
from tests.integration.commit.bank import Account

import comity
from comity.blocks import ClusterDecisionLog, DatabaseParticipant, FileDecisionLog, TwoPhaseCoordinator


@contextmanager
def opened(urls, place):
    """Yield the connections, the log and the coordinator. `place` is a path or a node's address."""
    with psycopg.connect(urls[0]) as east, psycopg.connect(urls[1]) as west:
        participants = {"east": DatabaseParticipant(east), "west": DatabaseParticipant(west)}
        is_file = os.path.isabs(place)
        with FileDecisionLog(place) if is_file else comity.Client(place) as store:
            log = store if is_file else ClusterDecisionLog(store, "transfers")
            yield east, west, log, TwoPhaseCoordinator(participants, log)


def transfer(coordinator, east, west):
    with coordinator.transaction() as transaction:
        east.cursor().execute("UPDATE account SET balance = balance - 1")
        west.cursor().execute("UPDATE account SET balance = balance + 1")
    return transaction


def kill_at(point, log, connections):
    """Arrange the kill. Each step has two points: one before it, and one after it."""
    points = iter(range(1000))

    def pass_point():
        if next(points) == point:
            os.kill(os.getpid(), signal.SIGKILL)

    def step(method, *args, **keywords):
        pass_point()
        result = method(*args, **keywords)
        pass_point()
        return result

    steps = [(log, name) for name in ("_epoch", "_record_commit", "_commits", "_forget")]
    steps += [
        (each, f"tpc_{name}") for each in connections for name in ("begin", "prepare", "commit", "rollback")
    ]
    for owner, name in steps:
        setattr(owner, name, partial(step, getattr(owner, name)))


def run_until_killed(urls, place, point, recovers):
    with opened(urls, place) as (east, west, log, coordinator):
        kill_at(point, log, (east, west))
        if recovers:
            coordinator.recover()
        else:
            transfer(coordinator, east, west)


def session_on(connection):
    return Session(create_engine("postgresql+psycopg://", creator=lambda: connection))


def run_sessions_until_killed(urls, place, point, recovers):
    with opened(urls, place) as (*connections, log, _):
        east, west = map(session_on, connections)
        coordinator = TwoPhaseCoordinator(
            {"east": DatabaseParticipant(east), "west": DatabaseParticipant(west)}, log
        )
        kill_at(point, log, connections)
        if recovers:
            coordinator.recover()
        else:
            with coordinator.transaction():
                east.get(Account, 1).balance -= 1
                east.flush()
                west.get(Account, 1).balance += 1
