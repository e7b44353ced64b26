"""Forwards lin-kv requests to the service named in its argument, so it has that service's consistency."""

import sys

from node import Node

node = Node()


@node.on
def read(request):
    node.send(sys.argv[1], request["body"], lambda answer: node.reply(request, **answer))


@node.on
def write(request):
    read(request)


@node.on
def cas(request):
    read(request)


node.run()
