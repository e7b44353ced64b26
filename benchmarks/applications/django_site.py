"""A Django site whose cache and sessions are at REDIS_URL, with visitors that check each page.

A request counts itself in its session, and shows four cached fragments. A visitor makes ten requests. The
first creates the session, and asks for a new page, whose fragments are then stored.
"""

import os
import threading

import django
from django.conf import settings
from django.core.cache import cache
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory
from django.urls import path

from benchmarks.applications.rounds import serve_rounds

VISIT_REQUESTS = 10
FRAGMENTS = "header", "menu", "article", "footer"
FRAGMENT_BYTES = 500

settings.configure(
    ALLOWED_HOSTS=["testserver"],
    CACHES={
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": os.environ["REDIS_URL"],
        }
    },
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="benchmark",
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
)
django.setup()


def show(request: HttpRequest, page: str) -> HttpResponse:
    """Answer with the number of the session's requests, and that of the fragments that were cached."""
    request.session["requests"] = request.session.get("requests", 0) + 1
    fragments = {f"{name}:{page}": name.ljust(FRAGMENT_BYTES) for name in FRAGMENTS}
    cached = cache.get_many(fragments)
    if cached != fragments:
        cache.set_many(fragments)
    return HttpResponse(f"{request.session['requests']} {len(cached)}")


urlpatterns = [path("<page>", show)]
site = WSGIHandler()


class Visitor(threading.local):
    """One browser for each thread."""

    requests = 0

    def request(self, number: int) -> None:
        """Make the next request of a visit, and check that the site remembers the earlier ones."""
        if not (earlier := self.requests % VISIT_REQUESTS):
            self.browser, self.page = RequestFactory(), f"/{os.getpid()}-{number}"
        response = site.get_response(self.browser.get(self.page))
        self.browser.cookies.update(response.cookies)
        self.requests += 1
        if response.content.decode() != f"{earlier + 1} {len(FRAGMENTS) if earlier else 0}":
            raise AssertionError(f"request {earlier + 1} of a visit got {response.content!r}")


if __name__ == "__main__":
    serve_rounds(Visitor().request)
