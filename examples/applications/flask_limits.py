"""Flask-Limiter: one rate limit for all processes and machines. `flask --app flask_limits run`."""

import os

from flask import Flask
from flask_limiter import Limiter

URL = os.environ.get("REDIS_URL", "redis://127.0.0.1:7001/0")

app = Flask(__name__)
limiter = Limiter(lambda: "everybody", app=app, storage_uri=URL)


@app.get("/")
@limiter.limit("100 per hour")
def page() -> str:
    """A page limited to 100 requests per hour across all clients."""
    return "hello"
