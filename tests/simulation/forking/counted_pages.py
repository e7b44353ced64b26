"""A site for gunicorn, for WSGI and for ASGI."""

import asyncio
import os
import time
from http.client import HTTPConnection, HTTPException

import redis
import redis.asyncio


def wsgi(environ, start_response):
    time.sleep(float(environ["PATH_INFO"][1:]))
    count = redis.Redis.from_url(os.environ["REDIS_URL"]).incr("visits")
    start_response("200 OK", [])
    return [f"{count} {os.getpid()}".encode()]


async def asgi(scope, _receive, send):
    if scope["type"] == "http":
        await asyncio.sleep(float(scope["path"][1:]))
        async with redis.asyncio.Redis.from_url(os.environ["REDIS_URL"]) as store:
            count = await store.incr("visits")
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": f"{count} {os.getpid()}".encode()})


def visit(seconds):
    """Return the count and the worker's ID, and try again until there is an answer."""
    while True:
        connection = HTTPConnection("web", 8000, timeout=10)
        try:
            connection.request("GET", f"/{seconds}")
            if (response := connection.getresponse()).status == 200:
                return tuple(map(int, response.read().split()))
        except OSError, HTTPException:
            pass
        finally:
            connection.close()
        time.sleep(0.2)
