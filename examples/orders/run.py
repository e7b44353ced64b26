"""Start three processes, kill and pause them while customers place orders, and audit the books."""

import os
import random
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from front_end import NO_ANSWER, FrontEnd
from shop import BALANCES, Books, Order, audit, random_order

from comity.blocks import AuthService

NODES = (1, 2, 3)


def reserve_port(cleanup: ExitStack) -> int:
    holder = cleanup.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    port: int = holder.getsockname()[1]
    if sys.platform != "linux":  # Only Linux lets a process listen on a port that we keep reserved.
        holder.close()
    return port


def main(cleanup: ExitStack) -> None:
    directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="orders-"))
    ports = {node: reserve_port(cleanup) for node in NODES}
    peers = [f"127.0.0.1:{reserve_port(cleanup)}" for _ in NODES]
    key = secrets.token_hex()
    auth = AuthService(key)
    threads = cleanup.enter_context(ThreadPoolExecutor(len(BALANCES)))
    front = cleanup.enter_context(closing(FrontEnd(ports, auth.issue_token("staff"))))
    answers: dict[Order, str] = {}
    copies: list[Books] = []
    closing_time = threading.Event()

    def start(node: int) -> subprocess.Popen[bytes]:
        service = str(Path(__file__).with_name("service.py"))
        command = [sys.executable, service, f"{directory}/{node}", str(node), str(ports[node]), *peers]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, env={**os.environ, "ORDERS_KEY": key})
        cleanup.enter_context(process)
        cleanup.callback(process.kill)
        return process

    def go_shopping(customer: str) -> None:
        token, rng, number = auth.issue_token(customer), random.Random(customer), 0
        while not closing_time.wait(0.02):
            order = random_order(rng, customer, number := number + 1)
            answers[order] = front.place(order, token)
            if number % 5 == 0 and front.place(order, token) != answers[order]:  # A double click.
                raise SystemExit(f"FAILED: order {order.id} got two different answers")

    def wait_until(condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + 90
        while not condition():
            for customer in customers:
                if customer.done():
                    customer.result()  # Raises the customer's error.
            if time.monotonic() > deadline:
                raise SystemExit("FAILED: the service made no progress for 90 s")
            time.sleep(0.05)

    def wait_for_orders(*, without: int | None = None) -> None:
        since = len(front.answered_by)
        wait_until(lambda: all(front.answered_by[since:].count(n) >= 5 for n in NODES if n != without))

    def read_books() -> bool:
        with suppress(*NO_ANSWER):
            copies.extend([front.call(node, "/books", front.staff_token) for node in NODES])
        return bool(copies)

    processes = {node: start(node) for node in NODES}
    customers = [threads.submit(go_shopping, customer) for customer in BALANCES]
    wait_for_orders()
    print(f"{len(NODES)} processes take orders from {len(customers)} customers.")
    for node in NODES:
        processes[node].kill()
        processes[node].wait()
        wait_for_orders(without=node)
        processes[node] = start(node)
        wait_for_orders()
        print(f"Killed process {node}: the others went on, and it came back.")
    processes[1].send_signal(signal.SIGSTOP)
    wait_until(lambda: not front.detector.is_alive(1))
    wait_for_orders(without=1)
    processes[1].send_signal(signal.SIGCONT)
    wait_for_orders()
    print("Paused process 1: the others went on, and it caught up.")

    closing_time.set()
    wait_until(lambda: all(customer.done() and not customer.result() for customer in customers))
    print(f"{len(front.retried)} requests got no answer at first, and retries resolved them. The last:")
    print(*front.retried[-1:])
    wait_until(read_books)
    audit(answers, copies)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        main(stack)
