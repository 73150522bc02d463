"""Which messages a search finds, in each framework's format."""

import json
import time
import zlib

import pytest
from celery.utils.saferepr import saferepr
from msgspec.structs import replace

from dss.base.task_ids import ID_HEADER, KIND_HEADER
from dss.server.core.queues.commands import Message, encode_payloads
from dss.server.core.queues.records import Failure, Record
from dss.server.core.queues.reports import FailureReport
from dss.server.services.queues.admin.items import PeekedItem, with_task
from dss.server.services.queues.admin.matching import has_substring, has_words
from dss.server.services.queues.admin.prefilter import GROUP_MESSAGES, Prefilter
from dss.server.services.queues.admin.words import words_of

TASK_ID = "550e8400-e29b-4242-a716-446655440042"
OTHER_ID = "0badf00d-4242-41d4-beef-000000000042"


def stored(body, *, is_binary=False, **headers):
    return PeekedItem(3, 42, "ready", 0, 0, 0, body, is_binary, headers)


def worker(*args, **kwargs):
    body = json.dumps({"task": "shop.send_invoice", "args": args, "kwargs": kwargs})
    headers = {ID_HEADER: TASK_ID, KIND_HEADER: "worker 86400 shop.send_invoice"}
    return stored(body.encode(), **headers)


def celery(*args, **kwargs):
    return celery_with({"argsrepr": saferepr(args, 1_024)}, args, kwargs)


def compressed_celery(*args, **kwargs):
    headers = {"argsrepr": saferepr(args, 1_024), "compression": "application/x-gzip"}
    return celery_with(headers, args, kwargs, zlib.compress)


def celery_with(headers, args, kwargs, encode=bytes):
    headers |= {"task": "shop.send_invoice", "id": TASK_ID, "kwargsrepr": saferepr(kwargs, 1_024)}
    head = json.dumps(["application/json", "utf-8", headers]).encode()
    body = json.dumps([args, kwargs, {"callbacks": None}]).encode()
    return stored(head + b"\n" + encode(body), is_binary=True)


def dramatiq(*args, **kwargs):
    call = {"actor_name": "shop.send_invoice", "args": args, "kwargs": kwargs}
    call |= {"message_id": TASK_ID, "options": {"max_age": 86400}}
    body = json.dumps(call, separators=(",", ":"), ensure_ascii=False)
    return stored(body.encode(), is_binary=True, actor="shop.send_invoice")


def plain(value):
    return stored(json.dumps(value).encode())


TASKS = [worker, celery, compressed_celery, dramatiq]


def steps_of(coroutine):
    """Run a coroutine that only yields to the loop. Return its value and each step's CPU time."""
    times_s = []
    while True:
        started_s = time.thread_time()
        try:
            coroutine.send(None)
        except StopIteration as end:
            return end.value, [*times_s, time.thread_time() - started_s]
        times_s.append(time.thread_time() - started_s)


def candidates(search, items, *, by_words=True):
    """Return the sequence numbers of the items that the prefilter keeps."""
    records, payloads = [], {}
    for item in items:
        error = item.reason or item.released or (item.retried or ("", ""))[1]
        failure = {"failure": Failure(reason=error), "failure_id": hash(error)}
        records.append(Record(item.sequence, 0, len(item.body), **failure))
        message = Message(item.body, item.base64, item.headers, item.key)
        [payloads[item.sequence]] = encode_payloads([message])
    prefilter = Prefilter(search, 3, payloads, by_words=by_words)
    return [record.sequence for record in prefilter.candidates(records) if record is not None]


def finds(search, item):
    is_found, _ = steps_of(has_words(with_task(item), words_of(search)))
    assert candidates(search, [item]) or not is_found, "the prefilter has dropped a match"
    return is_found


def finds_part(search, item):
    is_found = has_substring(with_task(item), search)
    is_kept = candidates(search, [item], by_words=False)
    assert is_kept or not is_found, "the prefilter has dropped a match"
    return is_found


@pytest.mark.parametrize("message", [*TASKS, plain])
@pytest.mark.parametrize(
    ("search", "found", "others"),
    [
        ("42", [42, "42", [1, 42], "No. 42.", "order-42", "/orders/42/", "user_42", "订单42"], []),
        ("42", ["a\n42", "a\t42", "a\x0142", "$42", "app.py:42", "café-42"], []),
        ("42", [], [142, 420, 4.42, 42.5, -42, "7-42", "a42", "é42", "12:42:07", "10.0.0.42"]),
        ("4.2", [4.2, "v 4.2."], [42, 4.25, 14.2, -4.2, [4, 2], "4.2.1"]),
        ("-42", [-42, "owes -42"], [42, -142, -42.5, "order-42"]),
        ("order 42", [{"order": 42}, {"order_id": "42"}, "42 ORDER"], [{"order": 142}, 42]),
        ('"order 42"', [{"order": 42}], [{"order": 7, "count": 42}, {"order": -42}, "order42"]),
        ("“order 42”", [{"order": 42}], [{"order": 7, "count": 42}]),
        ('{"order": 42}', [{"order": 42}], [{"order": 7, "count": 42}]),
        ("order=42", [{"order": 42}], [{"order": 7, "count": 42}]),
        ('"42', [42], [142]),
        ("'ann' - 42", [["Ann", 42]], [["Anna", 42]]),
        ("O'Brien", ["o'brien", "O\u2019Brien", '"O\'Brien"'], ["Brien"]),
        ("GRÖSSE", ["Größe", "Gro\u0308ße"], ["Größen", "Übergröße"]),
        ("istanbul", ["İstanbul"], []),
        ("ber", ["ber"], ["über"]),
        ("東京", ["東京都に"], ["京都", "東の京"]),
        ("किताब", ["एक किताब"], ["किताबें"]),
        ("🎉", ["done🎉"], ["done"]),
        ("+", ["a+b"], ["ab"]),
        (r"M\u00fcller", ["Müller"], ["Muller"]),
        (r"C:\new\42", ["C:\\new\\42"], ["C:\\new\\142"]),
        (r"one\ntwo", ["one\ntwo"], ["one"]),
        ("Ann@Example.com", ["ann@example.com", "to <ann@example.com>.", "ann@example.com."], []),
        ("ann@example.com", [], ["joann@example.com", "jo.ann@example.com", "ann@example.com.au"]),
        ("example.com", ["ann@example.com"], ["example.community"]),
        ("2026-03-01", ["2026-03-01T12:42:07Z"], ["2026-03-11"]),
        ("10.0.0.1", ["10.0.0.1:5432"], ["10.0.0.12", "110.0.0.1"]),
        (OTHER_ID.upper(), [OTHER_ID, f"file-{OTHER_ID}.pdf"], [OTHER_ID[:-1]]),
        ("beef", ["beef", [OTHER_ID, "beef"]], [OTHER_ID]),
    ],
)
def test_search__finds_whole_values_and_words(message, search, found, others):
    assert [value for value in found + others if finds(search, message(value))] == found
    for value in found + others:
        finds_part(search, message(value))  # This compares the prefilter with the exact rule.


@pytest.mark.parametrize("message", TASKS)
def test_search__finds_names_keys_and_whole_ids__but_no_other_part_of_the_message(message):
    item = replace(message("x", user=7), key="tenant-9")
    found = ["invoice", "shop.send_invoice", "invoice user 7", "tenant-9", "3-42", TASK_ID]
    found += [f' "{TASK_ID.upper()}", ', f"invoice {TASK_ID}"]
    others = ["42", "3", "4242", "550e8400", TASK_ID[:-1], "voice", "invoice 8", '"invoice x"']
    others += ["dss", "task", "worker", "args", "86400", "json", "callbacks", "id"]
    assert [search for search in found + others if finds(search, item)] == found


@pytest.mark.parametrize("message", TASKS)
@pytest.mark.parametrize("padding", [100, 20_000])
def test_search__reads_arguments_that_a_listing_shortens(message, padding):
    filler = ["padding 142"] * padding
    for item in (message(filler, "é", 42), message(first=filler, last=["é", 42])):
        assert finds("é 42", item)
        assert not finds("callbacks", item)
    assert finds("42", message({"a": {"b": {"c": {"d": 42}}}}))
    assert finds("42", plain([filler, 42]))


@pytest.mark.parametrize("by_words", [True, False])
@pytest.mark.parametrize("message", [worker, celery, dramatiq, plain])
def test_prefilter__keeps_only_the_messages_that_have_the_text(message, by_words):
    names = ["Müller", "Meier"] * (2 * GROUP_MESSAGES)
    wanted = [0, GROUP_MESSAGES - 1, len(names) - 1]
    for number in wanted:
        names[number] = "Jürgen"
    items = [replace(message(name), sequence=number) for number, name in enumerate(names)]
    assert candidates("JÜRGEN", items, by_words=by_words) == wanted


def test_number_that_a_listing_shows_with_an_exponent__is_found_as_it_is_shown():
    item = stored(b'{"task": "scale", "args": [0.00001]}')
    assert with_task(item).task.args == "[1e-05]"
    assert (finds("1e-05", item), finds_part("1e-05", item)) == (True, True)


def test_search__does_not_find_what_celery_was_told_to_hide():
    item = celery_with({"argsrepr": "(<hidden>,)"}, ["secret"], {"long": "x " * 2_000})
    assert (finds("hidden", item), finds("secret", item)) == (True, False)
    assert not finds_part("secret", item)


@pytest.mark.parametrize("message", [*TASKS, plain])
def test_search__finds_the_error__but_not_its_traceback(message):
    error, report = "KeyError: order 42", FailureReport('File "shop.py", line 17')
    for fields in ({"reason": error}, {"retried": ("nacked", error)}, {"released": error}):
        item = replace(message("ann"), report=report, **fields)
        assert finds("ann keyerror 42", item)
        assert not finds("17", item)


def test_substring__also_matches_inside_words_and_ids():
    item = with_task(celery(142))
    assert all(finds_part(text, item) for text in ("14", "voice", "e29b-42", "3-42"))
    assert not finds_part("3-4", item)


@pytest.mark.parametrize("message", [*TASKS, plain])
@pytest.mark.parametrize("length", [1_100, 200_000])
def test_value_at_the_end_of_a_long_text__is_found_by_both_kinds_of_search(message, length):
    item = with_task(message({"note": "x" * length + " needle", "order": 142}))
    assert finds("needle 142", item)
    assert all(finds_part(text, item) for text in ("x need", 'order": 14'))
    assert not finds_part("callbacks", item)


@pytest.mark.parametrize("message", TASKS)
def test_substring__reads_long_arguments_as_a_listing_would_show_them(message):
    item = with_task(message("x" * 2_000, last=["x" * 2_000, {"name": "Müller"}]))
    assert finds_part('", {"name": "MÜL', item)


@pytest.mark.parametrize(
    ("search", "value"),
    [("42", [142] * 200_000), ("42", "é42 " * 100_000), ("a-" * 10 + "b", "a " * 400_000)],
    ids=["numbers", "accents", "phrase"],
)
def test_large_body_full_of_near_matches__is_searched_in_short_steps(search, value):
    is_found, times_s = steps_of(has_words(plain(value), words_of(search)))
    assert not is_found
    assert len(times_s) > 20
    assert max(times_s) < 0.25


def test_word_at_the_border_of_two_steps__is_matched_as_a_whole():
    for border in (16_384, 16_384 + 4_096):
        for length in range(border - 12, border + 2):
            assert finds('"order 42"', plain(" " * length + "order 42"))
            assert not finds("42", plain(" " * length + "142 420"))
