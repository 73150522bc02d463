"""Cron expressions across daylight saving time, and the validation of schedules."""

from datetime import datetime
from itertools import pairwise

import pytest

from dss.base.cron import Cron
from dss.client import Invalid, Worker


def at(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


@pytest.mark.parametrize(
    ("expression", "runs"),
    [
        ("30 2 * * *", ["2027-03-27 02:30+01", "2027-03-28 03:00+02", "2027-03-29 02:30+02"]),
        ("30 2 * * *", ["2027-10-30 02:30+02", "2027-10-31 02:30+02", "2027-11-01 02:30+01"]),
        ("30 * * * *", ["2027-03-28 01:30+01", "2027-03-28 03:30+02"]),
        ("30 * * * *", ["2027-10-31 02:30+02", "2027-10-31 02:30+01", "2027-10-31 03:30+01"]),
        ("0 8 * * mon-fri", ["2027-03-26 08:00+01", "2027-03-29 08:00+02"]),
    ],
    ids=["skipped", "repeated", "hourly, skipped", "hourly, repeated", "weekend"],
)
def test_clock_change__every_worker_computes_the_same_runs_whenever_it_asks(expression, runs):
    check_runs(Cron(expression, "Europe/Berlin"), runs)


@pytest.mark.parametrize(
    ("zone", "expression", "runs"),
    [
        ("America/Nuuk", "*/40 23 * * sat", ["2027-03-20 23:40-02", "2027-04-03 23:00-01"]),
        ("Pacific/Chatham", "0 */2 * * *", ["2027-04-04 02:00+13:45", "2027-04-04 04:00+12:45"]),
        ("Pacific/Chatham", "0 */2 * * *", ["2027-09-26 02:00+12:45", "2027-09-26 04:00+13:45"]),
        ("Australia/Lord_Howe", "0 */2 * * *", ["2027-04-04 00:00+11", "2027-04-04 02:00+10:30"]),
    ],
    ids=["before midnight", "back within an hour", "forward within an hour", "by half an hour"],
)
def test_unusual_clock_change__no_run_is_lost_and_the_search_ends(zone, expression, runs):
    check_runs(Cron(expression, zone), runs)


def test_pytz_zone__has_the_runs_of_the_zone_with_its_name():
    zone = pytest.importorskip("pytz").timezone("Europe/Berlin")
    check_runs(Cron("0 8 * * *", zone), ["2027-10-30 08:00+02", "2027-10-31 08:00+01"])


@pytest.mark.parametrize(
    ("expression", "days"),
    [
        ("0 0 * * SAT-Sun ", ["2027-01-02", "2027-01-03", "2027-01-09"]),
        ("0 0 * * mon-sun", ["2027-01-02", "2027-01-03", "2027-01-04"]),
        ("0 0 0 * * 5-0/2,tue", ["2027-01-01", "2027-01-03", "2027-01-05", "2027-01-08"]),
        ("0 0 * * sun-sun", ["2027-01-03", "2027-01-10"]),
        ("@hourly", ["2027-01-01 05:00", "2027-01-01 06:00"]),
        ("@Daily", ["2027-01-01", "2027-01-02"]),
        ("@weekly", ["2027-01-03", "2027-01-10"]),
        ("@monthly", ["2027-01-01", "2027-02-01"]),
        ("@yearly", ["2027-01-01", "2028-01-01"]),
    ],
)
def test_nickname_or_range_to_sunday__has_the_usual_runs(expression, days):
    check_runs(Cron(expression, "UTC"), [f"{datetime.fromisoformat(day)}Z" for day in days])


def check_runs(cron: Cron, runs: list[str]) -> None:
    for run_s, next_s in pairwise(map(at, runs)):
        step_s = max(1_200, int(next_s - run_s) // 250)
        for now_s in (*range(int(run_s), int(next_s), step_s), run_s + 0.5, next_s - 0.5):
            assert (cron.latest(now_s), cron.after(now_s)) == (run_s, next_s), now_s


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cron": "61 * * * *"}, "Bad minute.*30 8"),
        ({"cron": "daily"}, "Wrong number of fields"),
        ({"cron": "0 0 30 2 *"}, "not a valid cron"),
        ({"cron": "* 2 * 3 0L", "timezone": "Europe/Berlin"}, "matches no date"),
        ({"cron": "@reboot"}, "one of @hourly, @daily"),
        ({"cron": "0 5-0 * * *"}, "Bad hour"),
        ({"cron": "*/90 * * * *"}, "only one minute"),
        ({"cron": "*/120 * * * * *"}, "only one second"),
        ({"cron": "0 */36 * * *"}, "only one hour"),
        ({"cron": "0 3,9-17/12 * * *"}, "'9-17/12' goes beyond"),
        ({"cron": "30/45 * * * *"}, "only one minute"),
        ({"cron": "0 0 */45 * *"}, "only one day of the month"),
        ({"cron": "0 0 L/2 * *"}, "only one day of the month"),
        ({"cron": "0 0 1 NOV/3 *"}, "only one month"),
        ({"cron": "0 0 * * mon/14"}, "only one day of the week"),
        ({"cron": "0 0 * * sat-sun/2"}, "only one day of the week"),
        ({"cron": "* * * * * */10"}, "seconds come first"),
        ({"cron": "* * * * * */5"}, "seconds come first"),
        ({"cron": 60}, "not a string"),
        ({"timezone": "Berlin"}, "Europe/Berlin"),
        ({"timezone": None}, "time zone None"),
        ({"args": []}, "missing a required argument"),
        ({"args": "eu"}, "args is a list"),
        ({"catch_up": -1}, "catch_up"),
        ({"name": "taken", "args": ["us"]}, "two schedules"),
        ({"task": print}, "@worker.task"),
    ],
)
def test_invalid_schedule__is_refused_when_it_is_registered(options, message):
    worker = Worker()
    valid = {"task": worker.task("a")(lambda region: None), "cron": "* * * * *", "args": ["eu"]}
    for _ in range(2):  # An identical call changes nothing.
        worker.schedule(**valid, name="taken")
    with pytest.raises(Invalid, match=message):
        worker.schedule(**valid | options)


@pytest.mark.parametrize(
    ("expression", "interval_s"),
    [
        ("*/60 * * * *", 3_600),
        ("5/60 * * * *", 3_600),
        ("0 */24 * * *", 86_400),
        ("0 0 * * */7", 7 * 86_400),
        ("0 0-23/12 * * *", 12 * 3_600),
        ("*/10 * * * * *", 10),
    ],
)
def test_step_up_to_a_whole_period__repeats_at_the_interval_that_it_names(expression, interval_s):
    cron = Cron(expression, "UTC")
    first_s = cron.after(1_800_000_000)
    assert cron.after(first_s) - first_s == interval_s


@pytest.mark.parametrize("options", [{"prority": 1}, {"priority": 99}, {"ttl": -1}])
def test_schedule_of_a_task_with_an_invalid_option__is_refused(options):
    worker = Worker()
    with pytest.raises(Invalid, match=next(iter(options))):
        worker.schedule(worker.task("a")(print).with_options(**options), "* * * * *")


def test_schedule_of_a_task_with_a_dedup_id__is_refused():
    worker = Worker()
    with pytest.raises(Invalid, match="remove the option dedup_id"):
        worker.schedule(worker.task("a")(print).with_options(dedup_id="x"), "* * * * *")
