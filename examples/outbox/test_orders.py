"""Fails for `shop`, and passes for `shop_with_outbox`. Run `pytest` in this folder."""

import sqlite3
import time
from contextlib import closing, suppress

import httpx
import pytest


def customer():
    with httpx.Client(trust_env=False) as http:
        for _ in range(20):
            time.sleep(0.5)
            with suppress(httpx.TransportError):
                http.post("http://web:8000/orders")
        # Once the faults have ended, the shop must take orders again.
        while True:
            time.sleep(1)
            with suppress(httpx.TransportError):
                if http.post("http://web:8000/orders").is_success:
                    return


def unshipped_orders(database, patience_s):
    with closing(sqlite3.connect(database, timeout=60)) as db:
        for _ in range(patience_s):
            time.sleep(1)
            if not (rows := db.execute("SELECT id FROM orders WHERE NOT shipped").fetchall()):
                break
    return [order for (order,) in rows]


@pytest.mark.parametrize("shop", ["shop", "shop_with_outbox"])
def test_every_order_ships(comity_simulation, tmp_path, shop):
    cluster = comity_simulation
    env = {"REDIS_URL": cluster.url(), "DATABASE": str(tmp_path / "shop.db")}
    cluster.start(f"uvicorn {shop}:api --host 0.0.0.0", env=env, name="web")
    cluster.start(f"celery -A {shop} worker --pool solo", env=env, name="worker", restart=True)
    orders = cluster.start(customer)
    cluster.inject_faults(10)
    orders.wait()
    assert unshipped_orders(env["DATABASE"], patience_s=120) == []
