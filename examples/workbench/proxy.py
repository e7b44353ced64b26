"""Passes the requests of lin-kv on to the service that its argument names: it is as good as that service."""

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
