"""Sends each request to a healthy process, and repeats it until one answers."""

import json
import threading
import time
from contextlib import suppress
from functools import partial
from http.client import HTTPConnection, HTTPException
from typing import Any

from shop import Order

from comity.blocks import ConnectionPool, FailureDetector, LoadBalancer, PoolClosedError, Trace

NO_ANSWER = (OSError, HTTPException)


class FrontEnd:
    def __init__(self, ports: dict[int, int], staff_token: str) -> None:
        self.pools = {
            node: ConnectionPool(partial(HTTPConnection, "127.0.0.1", port, timeout=2))
            for node, port in ports.items()
        }
        self.balancer = LoadBalancer(list(ports), algorithm="least-connections")
        self.detector = FailureDetector(timeout_s=1)
        self.staff_token = staff_token
        self.answered_by: list[int] = []
        self.retried: list[Trace] = []
        self.closed = threading.Event()
        for node in ports:
            threading.Thread(target=self._watch, args=[node], daemon=True).start()

    def place(self, order: Order, token: str) -> str:
        """Return the shop's answer. An attempt without one may have been executed, so the number stays."""
        request = {"number": order.number, "item": order.item, "quantity": order.quantity}
        trace = Trace()
        with trace.span("order", id=order.id):
            while not self.closed.is_set():
                for node in self.pools:
                    self.balancer.set_weight(node, int(self.detector.is_alive(node)))
                with (
                    suppress(LookupError, *NO_ANSWER),  # LookupError: no process is healthy.
                    self.balancer.acquire() as node,
                    trace.span("attempt", process=node),
                ):
                    answer: str = self.call(node, "/orders", token, request)
                    break
                time.sleep(0.1)
            else:
                raise ConnectionError(f"the outcome of order {order.id} is unknown")
        self.answered_by.append(node)
        if any(span.error for span in trace.spans):
            self.retried.append(trace)
        return answer

    def call(self, node: int, path: str, token: str, request: object = None) -> Any:
        with self.pools[node].connection() as connection:
            connection.request("POST", path, json.dumps(request), {"Authorization": f"Bearer {token}"})
            response = connection.getresponse()
            reply = json.load(response)
        if response.status != 200:
            raise (HTTPException if response.status == 503 else ValueError)(reply)
        return reply

    def close(self) -> None:
        self.closed.set()
        for pool in self.pools.values():
            pool.close()

    def _watch(self, node: int) -> None:
        while not self.closed.wait(0.2):
            with suppress(PoolClosedError, *NO_ANSWER):
                self.call(node, "/health", self.staff_token)
                self.detector.receive_heartbeat(node)
