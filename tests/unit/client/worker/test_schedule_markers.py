"""Which runs a scheduler sends, and what it records in the schedule's marker."""

import json
import time
from asyncio import all_tasks, sleep
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from dss.base.cron import Cron
from dss.base.errors import Conflict, Forbidden, Unavailable
from dss.client.worker import schedules
from dss.client.worker.schedules import Schedule, Scheduler, Schedulers, _Marker
from helpers.instant_timers import instant

CRON = Cron("*/5 * * * *", "UTC")
RUN = 1_800_000_000
BEFORE, NEXT = RUN - 300, RUN + 300
REQUEST = '{"body":{},"headers":{"dss-task":"worker 0 task"}}'


def marker(run_s, handled=True, sent_s=None, message_id=None, request=REQUEST):
    names = "queue", "name", "task"
    return _Marker(run_s, handled, str(CRON), *names, sent_s, run_s + 300, message_id, request)


class Cache:
    """Holds one marker. After each read, another worker writes the next of `rivals`."""

    def __init__(self, value, *rivals):
        self.value, self.rivals, self.delay_s = value, list(rivals), 0

    async def entry(self, key, type):
        await sleep(self.delay_s)
        found = self.value and SimpleNamespace(value=self.value, version=self.value)
        self.value = self.rivals.pop(0) if self.rivals else self.value
        return found

    async def add(self, key, value):
        self.value = self.value or value
        return self.value is value

    async def set(self, key, value, if_version=None):
        if if_version not in (None, self.value):
            raise Conflict("version_mismatch", "")
        self.value = value


class Site:
    """Stands in for both the client and the task."""

    name, queue, _kind = "task", "queue", "worker 0 task"

    def __init__(self, *markers):
        self.cache, self._send = Cache(*markers), AsyncMock(return_value="1-7")
        self._options = {}
        self.schedule = Schedule("name", self, {}, CRON, 100)

    @property
    def sent(self):
        return [call.args[2]["at"] for call in self._send.call_args_list]


SENT = marker(RUN, sent_s=RUN, message_id="1-7")
SENT_BY_OLDER = marker(RUN, sent_s=RUN)
CASES = {
    "first run": (None, 0, True, SENT),
    "new schedule": (None, 1, False, marker(RUN, False)),
    "changed schedule": (_Marker(BEFORE, True, "old"), 1, False, marker(RUN, False, BEFORE)),
    "changed after the run": (_Marker(RUN, True, "old"), 1, False, SENT_BY_OLDER),
    "missed run": (marker(BEFORE), 100, True, SENT),
    "missed too long ago": (marker(BEFORE, sent_s=7), 101, False, marker(RUN, sent_s=7)),
    "already sent": (SENT, 0, False, SENT),
    "a later worker skipped it": (marker(RUN, False), 0, True, SENT),
    "before the first start": (marker(RUN, False), 1, False, marker(RUN, False)),
    "older worker's marker": (_Marker(RUN, True, str(CRON)), 0, False, SENT_BY_OLDER),
    "marker of 0.3.0": (marker(RUN, sent_s=RUN, request=None), 0, False, SENT_BY_OLDER),
    "changed arguments": (replace(SENT, request='{"body":1}'), 1, False, SENT),
    "next message": (marker(BEFORE, True, BEFORE, "1-6"), 0, True, SENT),
    "skipped run": (marker(BEFORE, True, 7, "1-6"), 101, False, marker(RUN, True, 7, "1-6")),
    "another expression": (_Marker(RUN, True, "old"), 0, False, _Marker(RUN, True, "old")),
    "slightly slow clock": (marker(RUN + 60), 0, False, marker(RUN + 60)),
    "slow clock": (marker(NEXT), 0, False, marker(NEXT)),
}


@pytest.mark.parametrize("case", CASES)
@instant
async def test_run__is_sent_only_if_it_is_owed(case, caplog):
    before, late_s, is_sent, after = CASES[case]
    site = Site(before)
    await Scheduler(site, site.schedule, RUN + late_s).handle(RUN, RUN + late_s)
    assert (site.sent, site.cache.value) == ([RUN] * is_sent, after)
    assert ("check the workers' clocks" in caplog.text) == (case == "slow clock")


@pytest.mark.parametrize(
    ("body", "options", "fields"),
    [
        ({}, {"queue": "q", "key": "k", "ttl": 2}, {"key": "k", "ttl_ms": 2_000}),
        ({}, {"ttl_ms": 5, "delay_ms": 9, "unique_id": None}, {"ttl_ms": 5}),
        ({"args": [2**63]}, {"headers": {"a": "b"}}, {"headers": {"a": "b"}}),
        ({"args": ["x" * schedules.REQUEST_BYTES_MAX]}, {}, None),
        ({}, {"ttl": "soon"}, None),
    ],
)
@instant
async def test_request_for_an_extra_run__has_the_options_and_is_bounded(body, options, fields):
    site = Site(None)
    site._options = options
    await Scheduler(site, site.schedule._replace(body=body), RUN + 1).handle(RUN, RUN + 1)
    request = site.cache.value.request
    if fields is None:
        assert request is None
    else:
        headers = {**fields.get("headers", {}), "dss-task": site._kind}
        assert json.loads(request) == {"body": body, **fields, "headers": headers}


@pytest.mark.parametrize("before", [None, marker(BEFORE)])
@pytest.mark.parametrize(
    ("rival", "after"),
    [(marker(NEXT),) * 2, (marker(RUN),) * 2, (marker(RUN, False), SENT), (None, SENT)],
)
@instant
async def test_marker_changes_concurrently__it_never_goes_back(before, rival, after):
    site = Site(before, rival)
    await Scheduler(site, site.schedule, RUN).handle(RUN, RUN)
    assert site.cache.value == after


@pytest.mark.parametrize(
    ("started_s", "late_s", "sent"), [(RUN, 60, [RUN]), (RUN, 61, []), (RUN + 1, 1, [])]
)
@instant
async def test_cache_hangs__only_a_punctual_run_is_sent_and_only_once(started_s, late_s, sent):
    site = Site(None)
    site.cache.delay_s, scheduler = 60, Scheduler(site, site.schedule, started_s)
    for _ in range(2):
        with pytest.raises(Unavailable, match="did not respond"):
            await scheduler.handle(RUN, RUN + late_s)
    assert site.sent == sent


@instant
async def test_send_fails__an_outage_is_retried_with_backoff_and_a_refusal_is_not(monkeypatch):
    offset_s = RUN - time.monotonic()
    monkeypatch.setattr(
        schedules, "time", SimpleNamespace(time=lambda: time.monotonic() + offset_s)
    )
    monkeypatch.setattr("random.uniform", max)
    site, times_s, down = Site(marker(BEFORE)), [], Unavailable("down")
    errors = [down, down, None, down, Forbidden("denied"), None]

    def send(*_):
        times_s.append(round(schedules.time.time() - RUN))
        if error := errors.pop(0):
            raise error

    site._send.side_effect = send
    running = Schedulers(site)
    running.add(site.schedule)
    await sleep(700)
    await running.end()
    assert (times_s, len(all_tasks())) == ([0, 1, 3, 300, 301, 600], 1)


@instant
async def test_own_clock_is_corrected__warns_and_resumes_without_the_marker(monkeypatch, caplog):
    offset_s = RUN + 86_400 - time.monotonic()
    monkeypatch.setattr(
        schedules, "time", SimpleNamespace(time=lambda: time.monotonic() + offset_s)
    )
    site = Site(marker(BEFORE))
    running = Schedulers(site)
    running.add(site.schedule)
    await sleep(1)
    offset_s -= 86_400
    await sleep(100)
    assert "check the workers' clocks" in caplog.text
    site.cache.value = None
    await sleep(300)
    await running.end()
    assert site.sent == [RUN + 86_400, NEXT]
