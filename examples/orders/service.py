"""One process of the service: a copy of the shop behind HTTP.

Usage: ORDERS_KEY=... python service.py DIRECTORY NODE HTTP_PORT PEER...
It stops on SIGTERM, or when its standard input closes, so it does not outlive the program that started it.
"""

import json
import logging
import os
import signal
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from shop import Order, Shop

import comity
from comity.blocks import AuthService, CopyStoppedError, InvalidTokenError, ReplicatedObject


class Service(ThreadingHTTPServer):
    def __init__(self, port: int, shop: Shop, auth: AuthService) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.shop, self.auth = shop, auth


class Handler(BaseHTTPRequestHandler):
    server: Service
    protocol_version = "HTTP/1.1"  # Keeps connections open for the front end's pools.
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        try:
            status, reply = self.route()
        except InvalidTokenError as error:
            status, reply = 401, str(error)
        except (comity.NotDoneError, comity.UnknownOutcomeError, CopyStoppedError) as error:
            status, reply = 503, str(error)
        except ValueError as error:
            status, reply = 400, str(error)
        body = json.dumps(reply).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def route(self) -> tuple[int, object]:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        user = self.server.auth.verify(self.headers.get("Authorization", "").removeprefix("Bearer ")).user
        match self.path, user, json.loads(body):
            case "/orders", _, {"number": int(number), "item": str(item), "quantity": int(quantity)}:
                return 200, self.server.shop.place(Order(user, number, item, quantity))
            case "/books", "staff", _:
                return 200, self.server.shop.books()
            case "/health", "staff", _:
                return 200, self.server.shop.revenue  # A read succeeds only with a quorum.
        return 400, "not a request that this user can make"

    def handle(self) -> None:
        with suppress(ConnectionError):  # The caller has stopped waiting.
            super().handle()


if __name__ == "__main__":
    directory, node, port, *peers = sys.argv[1:]
    logging.basicConfig(filename=f"{directory}.log")  # The node warns of each peer that it loses.
    # By default, SIGTERM skips the end of `with`: the copy would store no snapshot, and others wait for it.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with (
        comity.open(directory, node=int(node), peers=peers) as store,
        ReplicatedObject(Shop, store, timeout_s=5) as shop,
    ):
        service = Service(int(port), shop, AuthService(os.environ["ORDERS_KEY"]))
        threading.Thread(target=service.serve_forever, daemon=True).start()
        sys.stdin.read()
