"""A minimal Python library for `comity workbench`, with real or virtual time. Copy it next to your
program.
"""

import heapq
import itertools
import json
import os
import select
import sys
import time


class Node:
    """An event loop that calls one handler at a time. Handlers must not block."""

    def __init__(self):
        self.name, self.names = "", []
        self.now_ns = 0
        self._handlers, self._callbacks, self._timers = {}, {}, []
        self._numbers = itertools.count(1)

    def on(self, handler):
        """Register `handler(message)` for messages whose type equals its name. Use this as a decorator."""
        self._handlers[handler.__name__] = handler
        return handler

    def send(self, dest, body, then=None):
        """Send a message. If a reply arrives, call `then` with its body."""
        if then:
            body = {**body, "msg_id": next(self._numbers)}
            self._callbacks[body["msg_id"]] = then
        sys.stdout.write(json.dumps({"src": self.name, "dest": dest, "body": body}) + "\n")

    def reply(self, message, **fields):
        """Reply to a request. The reply's type defaults to the request's type plus "_ok"."""
        body = message["body"]
        self.send(message["src"], {"type": body["type"] + "_ok", **fields, "in_reply_to": body["msg_id"]})

    def after(self, seconds, function):
        """Call `function` once after a delay."""
        heapq.heappush(
            self._timers, (self.now_ns + max(1, int(seconds * 1e9)), next(self._numbers), function)
        )

    def run(self):
        """Serve until standard input ends."""
        real, began_ns, rest = os.environ.get("WORKBENCH_CLOCK") != "virtual", time.monotonic_ns(), b""
        while True:
            sys.stdout.flush()
            if real:
                wait = (self._timers[0][0] - self.now_ns) / 1e9 if self._timers else None
                readable = select.select([0], [], [], wait)[0]
                self._advance(time.monotonic_ns() - began_ns)
                if not readable:
                    continue
            if not (data := os.read(0, 1 << 16)):
                return
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                self._handle(json.loads(line))

    def _advance(self, now_ns):
        self.now_ns = now_ns
        while self._timers and self._timers[0][0] <= now_ns:
            heapq.heappop(self._timers)[2]()

    def _handle(self, message):
        self.name, body = message["dest"], message["body"]
        if "in_reply_to" in body:
            if then := self._callbacks.pop(body["in_reply_to"], None):
                then(body)
        elif message["src"] == "clock":
            self._advance(body["now_ns"])
            self.reply(message, wake_ns=self._timers[0][0] if self._timers else None)
        elif body["type"] == "init":
            self.names = body["node_ids"]
            if "init" in self._handlers:
                self._handlers["init"](message)
            self.reply(message)
        else:
            self._handlers[body["type"]](message)
