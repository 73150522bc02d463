"""What a node does when its token file is changed, broken, emptied or deleted."""

import json
from contextlib import asynccontextmanager

import pytest

from dss.base.errors import Unauthenticated
from dss.server.api.common import token_monitor
from dss.server.api.common.auth import Guard
from dss.server.api.common.token_monitor import TokenMonitor
from dss.server.observe.metrics import Registry
from dss.server.services.watched_file import EMPTY_POLLS, WatchedFile
from helpers.inputs.token_specs import secret_of, token_entry, token_spec
from helpers.waiting import run, until

GOOD = json.dumps([token_entry("app")])


@asynccontextmanager
async def monitored(path):
    path.write_text(GOOD)
    registry = Registry()
    monitor = TokenMonitor(Guard([token_spec("old")]), str(path), registry, poll_s=0.005)
    await monitor.start()
    try:
        await until(lambda: monitor.guard.valid_tokens()[0].name == "app")
        yield monitor, lambda: registry.render().decode()
    finally:
        await monitor.stop()


@pytest.mark.parametrize("content", ["[]", " [\n]\n", "", "\n", None])
def test_emptied_or_deleted_file__refuses_everyone_and_raises_the_alarm_until_restored(
    tmp_path, caplog, monkeypatch, content
):
    monkeypatch.setattr(token_monitor, "EXPIRY_POLL_S", 0.005)
    path = tmp_path / "tokens.json"

    async def main():
        async with monitored(path) as (monitor, metrics):
            path.unlink() if content is None else path.write_text(content)
            await until(lambda: "has no valid token" in caplog.text)
            assert "no valid token" in monitor.readiness()
            assert "dss_auth_tokens 0" in metrics()
            for header in (None, f"Bearer {secret_of('app')}"):
                with pytest.raises(Unauthenticated, match="refuses all requests"):
                    monitor.guard.authenticate(header)
            path.write_text(GOOD)
            await until(lambda: monitor.readiness() is None)
            assert monitor.guard.authenticate(f"Bearer {secret_of('app')}").name == "app"

    run(main())
    assert [record.levelname for record in caplog.records].count("ERROR") == 1


def test_saves_that_truncate_or_remove_the_file_first__never_count_as_emptying_it(tmp_path):
    path, emptied = tmp_path / "tokens.json", []
    watched = WatchedFile("AUTH_TOKENS", str(path), bool, on_empty=lambda: emptied.append(True))

    def poll(times):
        for _ in range(times):
            run(watched._apply(watched._read()))

    for begin_save in (lambda: path.write_text(""), path.unlink, path.unlink):
        path.write_text(GOOD)
        poll(1)
        begin_save()
        poll(EMPTY_POLLS - 1)
    assert not emptied
    poll(5)
    assert emptied == [True]


def test_invalid_file__keeps_the_tokens_and_is_reported_until_corrected(tmp_path):
    path = tmp_path / "tokens.json"

    async def main():
        async with monitored(path) as (monitor, metrics):
            path.with_suffix(".new").write_text(GOOD[:20])
            path.with_suffix(".new").rename(path)
            await until(lambda: monitor.reload_failed)
            await until(lambda: not monitor._file._problem)  # the next poll found no change
            assert "dss_auth_tokens_reload_failed 1" in metrics()
            assert monitor.readiness() is None
            path.write_text(GOOD)
            await until(lambda: not monitor.reload_failed)

    run(main())


def test_expiry__is_a_metric_and_the_last_one_raises_the_alarm():
    expired = token_spec("old", until="2001-01-01T00:00:00Z")
    registry, guard = Registry(), Guard([expired, token_spec("new", until="2286-11-20T17:46:40Z")])
    monitor = TokenMonitor(guard, "", registry)
    values = dict(line.rsplit(" ", 1) for line in registry.render().decode().splitlines())
    assert float(values["dss_auth_token_next_expiry_timestamp_seconds"]) == 1e10
    assert monitor.readiness() is None
    guard.replace([expired])
    assert "no valid token" in monitor.readiness()
