"""The shop with an outbox: an order and its job commit together, and the job stays there until it has run."""

import logging
import os
import sqlite3
import threading
import time
from contextlib import asynccontextmanager, closing, contextmanager

from celery import Celery
from fastapi import FastAPI

RESEND_AFTER_S = 10


@asynccontextmanager
async def lifespan(api):
    threading.Thread(target=relay, daemon=True).start()
    yield


api = FastAPI(lifespan=lifespan)
jobs = Celery("shop", broker=os.environ["REDIS_URL"])
# Without a timeout, the worker waits forever for a node that has lost power.
jobs.conf.broker_transport_options = {"socket_timeout": 5}


@contextmanager
def transaction():
    with closing(sqlite3.connect(os.environ["DATABASE"], timeout=60)) as db, db:
        db.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, shipped DEFAULT 0)")
        db.execute("CREATE TABLE IF NOT EXISTS outbox (id INTEGER PRIMARY KEY, due DEFAULT 0)")
        yield db


@api.post("/orders")
def place_order():
    with transaction() as db:
        order = db.execute("INSERT INTO orders DEFAULT VALUES").lastrowid
        db.execute("INSERT INTO outbox (id) VALUES (?)", [order])
    return order


def relay():
    while True:
        try:
            enqueue_due_jobs()
        except Exception:
            logging.exception("Could not enqueue the jobs; they stay in the outbox")
        time.sleep(1)


def enqueue_due_jobs():
    with transaction() as db:
        due = db.execute("SELECT id FROM outbox WHERE due <= ?", [time.time()]).fetchall()
    for (order,) in due:
        ship.delay(order)
        with transaction() as db:
            db.execute("UPDATE outbox SET due = ? WHERE id = ?", [time.time() + RESEND_AFTER_S, order])


@jobs.task
def ship(order):
    """A job can arrive twice, so this is idempotent."""
    with transaction() as db:
        db.execute("UPDATE orders SET shipped = 1 WHERE id = ?", [order])
        db.execute("DELETE FROM outbox WHERE id = ?", [order])
