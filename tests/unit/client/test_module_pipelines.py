"""The pipelines of `json()` and `ft()` go through the executor, which applies a retried write only once."""

import inspect

import pytest

import comity
from comity.client.pipeline import PipelineMixin
from comity.pooling.blocking import run_blocking


@pytest.mark.parametrize("kind", [comity.Client, comity.AsyncClient])
@pytest.mark.parametrize("transaction", [False, True])
def test_json_pipeline_is_executed_like_the_clients_own(kind, transaction, monkeypatch):
    sent = []

    async def fetch_replies(self, commands, *, transaction):
        sent.extend(args[0] for args, _ in commands)
        replies = [b"OK", b'{"a":1}']
        return [b"OK", b"QUEUED", b"QUEUED", replies] if transaction else replies

    monkeypatch.setattr(PipelineMixin, "fetch_replies", fetch_replies)
    pipeline = kind().json().pipeline(transaction)
    assert isinstance(pipeline, PipelineMixin)
    results = pipeline.set("k", "$", {"a": 1}).get("k").execute()
    assert (run_blocking(results) if inspect.isawaitable(results) else results) == [True, {"a": 1}]
    assert sent == ["JSON.SET", "JSON.GET"]


@pytest.mark.parametrize("kind", [comity.Client, comity.AsyncClient])
def test_search_pipeline_is_executed_like_the_clients_own(kind):
    pipeline = kind().ft("books").pipeline(transaction=False)
    assert isinstance(pipeline, PipelineMixin)
    assert pipeline.index_name == "books"


@pytest.mark.parametrize("kind", [comity.Client, comity.AsyncClient])
@pytest.mark.parametrize("module", ["json", "ft", "ts"])
@pytest.mark.parametrize("options", [{}, {"unix_socket_path": "unused"}], ids=["failover", "plain"])
def test_no_module_has_a_pipeline_that_would_repeat_writes(kind, module, options):
    client = kind(**options)
    assert type(getattr(client, module)().pipeline()).execute is type(client.pipeline()).execute
