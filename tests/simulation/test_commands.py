"""Well-known servers and workers start by their usual commands, survive a kill, and repeat with the seed."""

import asyncio
import sys
import textwrap

import httpx
import pytest
import redis.asyncio

from comity.blocks import SimulatedCluster

pytestmark = pytest.mark.slow

FILES = {
    "jobs.py": """
        import os, time, celery, redis
        app = celery.Celery("jobs", broker=os.environ["STORE"], backend=os.environ["STORE"])
        done = []

        @app.task
        def count():
            time.sleep(0.1)
            done.append(1)
            return len(done)

        def ask():
            return count.delay().get(timeout=30)
    """,
    "async_jobs.py": """
        import asyncio, os, arq, arq.connections
        asyncio.set_event_loop(asyncio.new_event_loop())  # arq 0.25 expects that Python makes one.
        done = []

        async def count(context):
            done.append(1)
            return len(done)

        class Settings:
            functions = [count]
            redis_settings = arq.connections.RedisSettings.from_dsn(os.environ["STORE"])

        async def ask():
            pool = await arq.create_pool(Settings.redis_settings)
            job = await pool.enqueue_job("count")
            while (outcome := await job.result_info()) is None:  # `result` has a race in arq 0.25.
                await asyncio.sleep(0.1)
            return outcome.result
    """,
    "manage.py": """
        import os, sys
        from django.core.management import execute_from_command_line
        os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
        execute_from_command_line(sys.argv)
    """,
    "shop/__init__.py": "",
    "shop/settings.py": """
        import os
        SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["*"], "shop.urls"
        INSTALLED_APPS = ["django.contrib.contenttypes"]
        MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
        DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
        BACKEND = "django.core.cache.backends.redis.RedisCache"
        CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": os.environ["STORE"]}}
    """,
    "shop/urls.py": """
        from django.contrib.contenttypes.models import ContentType
        from django.core.cache import cache
        from django.http import JsonResponse
        from django.urls import path
        done = []

        def count(request):
            cache.set("types", ContentType.objects.count())
            done.append(cache.get("types"))
            return JsonResponse(sum(done), safe=False)

        urlpatterns = [path("", count)]
    """,
    "shop/asgi.py": """
        import os
        from django.core.asgi import get_asgi_application
        os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
        application = get_asgi_application()
    """,
    "api.py": """
        import os, fastapi, redis
        app, store, done = fastapi.FastAPI(), redis.Redis.from_url(os.environ["STORE"]), []

        @app.get("/")
        def count() -> int:
            done.append(store.incr("requests"))
            return len(done)
    """,
}
RUNSERVER = "python manage.py runserver 0.0.0.0:8000"


@pytest.fixture
def project(tmp_path):
    for name, source in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(textwrap.dedent(source))
    return tmp_path


async def get():
    async with httpx.AsyncClient(trust_env=False, verify=False) as client:
        while True:
            try:
                return (await client.get("http://server:8000/")).raise_for_status().json()
            except httpx.ConnectError:
                await asyncio.sleep(0.1)


async def serve(cluster, project, command, client):
    """Return the counts before and after a kill, the time at the end, and the keys that are left."""
    options = {"cwd": project, "env": {"STORE": cluster.url()}}
    if "manage.py" in command or "shop" in command:
        await cluster.start("./manage.py migrate", **options)

    async def ask():
        return await (cluster.start(client, **options) if client else get())

    server = cluster.start(command, name="server", **options)
    counts = [await ask(), await ask()]
    server.restart()
    counts.append(await ask())
    async with redis.asyncio.Redis.from_url(cluster.url()) as store:
        keys = {key: await store.dump(key) for key in await store.keys()}
    server.terminate()
    await server
    return counts, cluster.now_s, keys


def run(project, command, client=None, seed=0):
    (project / "shop.db").unlink(missing_ok=True)
    cluster = SimulatedCluster(1, seed=seed)
    return cluster.run_async(serve(cluster, project, command, client), timeout_s=120)


COMMANDS = {
    "celery-solo": ("celery -A jobs worker --pool=solo", "jobs:ask"),
    "celery-threads": ("python -m celery -A jobs worker --pool=threads -c 2", "jobs:ask"),
    "arq": ("arq async_jobs.Settings", "async_jobs:ask"),
    "runserver": (f"{RUNSERVER} --noreload",),
    "django-uvicorn": ("uvicorn shop.asgi:application --host 0.0.0.0",),
    "uvicorn": ("uvicorn api:app --host 0.0.0.0",),
}


@pytest.mark.parametrize("name", COMMANDS)
def test_command_serves_forgets_in_a_kill_and_stops_at_sigterm(project, name):
    counts, _, _ = run(project, *COMMANDS[name])
    assert counts == [1, 2, 1]
    assert not {"jobs", "async_jobs", "shop", "api"} & sys.modules.keys()


@pytest.mark.soak
@pytest.mark.parametrize("name", COMMANDS)
def test_command_repeats_with_the_seed(project, name):
    for seed in range(3):
        assert run(project, *COMMANDS[name], seed=seed) == run(project, *COMMANDS[name], seed=seed)


@pytest.mark.parametrize(
    ("command", "advice"),
    [(RUNSERVER, "--noreload"), ("uvicorn api:app --reload", "leave out .* --reload")],
)
def test_command_that_starts_itself_again_is_refused(project, command, advice):
    async def main():
        await cluster.start(command, cwd=project, env={"STORE": cluster.url()})

    cluster = SimulatedCluster(1)
    with pytest.raises(RuntimeError, match=f"cannot be simulated; .*{advice}"):
        cluster.run_async(main())
