"""Forwards each new message to the neighbours, retrying until acknowledged. The argument `once` disables
retries.
"""

import sys

from node import Node

node = Node()
neighbours, messages, acknowledged = [], set(), set()


@node.on
def topology(request):
    neighbours[:] = request["body"]["topology"][node.name]
    node.reply(request)


@node.on
def broadcast(request):
    node.reply(request)
    if (message := request["body"]["message"]) not in messages:
        messages.add(message)
        for neighbour in neighbours:
            if neighbour != request["src"]:
                forward(neighbour, message)


def forward(neighbour, message):
    if (neighbour, message) not in acknowledged:
        body = {"type": "broadcast", "message": message}
        node.send(neighbour, body, lambda _: acknowledged.add((neighbour, message)))
        if "once" not in sys.argv:
            node.after(0.5, lambda: forward(neighbour, message))


@node.on
def read(request):
    node.reply(request, messages=sorted(messages))


node.run()
