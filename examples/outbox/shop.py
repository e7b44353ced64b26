"""A shop with a bug: it commits an order, and only then enqueues the job that ships it."""

import os
import sqlite3
from contextlib import closing, contextmanager

from celery import Celery
from fastapi import FastAPI

api = FastAPI()
jobs = Celery("shop", broker=os.environ["REDIS_URL"])
# Without a timeout, the worker waits forever for a node that has lost power.
jobs.conf.broker_transport_options = {"socket_timeout": 5}


@contextmanager
def transaction():
    with closing(sqlite3.connect(os.environ["DATABASE"], timeout=60)) as db, db:
        db.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, shipped DEFAULT 0)")
        yield db


@api.post("/orders")
def place_order():
    with transaction() as db:
        order = db.execute("INSERT INTO orders DEFAULT VALUES").lastrowid
    ship.delay(order)
    return order


@jobs.task
def ship(order):
    with transaction() as db:
        db.execute("UPDATE orders SET shipped = 1 WHERE id = ?", [order])
