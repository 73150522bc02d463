"""`dss queue` sets limits and unique ids, and shows what is throttled."""

import asyncio
import io
import json
import re

import pytest

from dss.cli.main import main
from dss.cli.queues.rates import format_setting, rate_or_empty
from helpers.in_process.queue_servers import run_with_queue_servers


@pytest.fixture
def queue_command(capsys):
    """Runs `scenario(dss)`. `dss` checks a command's exit code, and returns its output."""

    def with_servers(scenario):
        async def whole(setting):
            def dss(words, code=0):
                try:
                    result = main(["queue", *words.split(), "--endpoints", setting.urls[0]])
                except SystemExit as error:
                    result = error.code
                out, err = capsys.readouterr()
                assert result == code, err
                return re.sub(" +", " ", err if code else out)

            await asyncio.to_thread(scenario, dss)

        run_with_queue_servers(whole)

    return with_servers


@pytest.mark.parametrize(
    ("text", "per_ms"),
    [("7/s", 1_000), ("7/min", 60_000), ("7/90s", 90_000), ("7/5ms", 5), ("7/31d", 2_678_400_000)],
)
def test_rate__is_shown_as_it_was_typed(text, per_ms):
    assert rate_or_empty(text) == {"count": 7, "per_ms": per_ms}
    assert format_setting("rate", rate_or_empty(text)) == text


def test_limits__are_set_kept_and_removed(queue_command):
    def scenario(dss):
        dss("create q --fair --max-in-flight 9 --rate 600/m --burst 5")
        dss("create q --key-max-in-flight 2 --key-rate 1/2h --key-burst 3")
        assert (
            "max in flight 9\nrate 600/min, burst 5\nfair yes\nkey max in flight 2\n"
            "key rate 1/2h, burst 3\n"
        ) in dss("show q")
        dss("create q --rate= --key-max-in-flight=")
        assert dss("stats q").endswith("max_in_flight 9\nfair yes\nkey_rate 1/2h, burst 3\n")

    queue_command(scenario)


def test_bad_limits__are_refused_with_the_reason(queue_command):
    def scenario(dss):
        for rate in ("10", "0/s", "1/0s", "1/32d", "0.5/s", "1000001/s", "1/week"):
            assert "such as 10/s" in dss(f"create q --rate {rate}", 2)
        assert "from 1 to" in dss("create q --max-in-flight 0", 2)
        assert "--key-burst needs a rate" in dss("create q --rate 1/s --key-burst 2", 2)
        assert "need a fair queue" in dss("create q --key-rate 1/s", 2)

    queue_command(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_throttled_key__appears_in_stats_and_peek(queue_command):
    def scenario(dss):
        dss("create q --fair --key-max-in-flight 1 --visibility 600")
        dss("send q a b c --key big\x1b[2J")
        assert "throttled" not in dss("peek q")
        dss("receive q")
        dss("send q d")
        assert dss("stats q").splitlines()[-2:] == [
            r'busiest_key "big\u001b[2J": 2 waiting, 1 running, throttled by key_max_in_flight',
            "busiest_key (no key): 1 waiting, 0 running",
        ]
        stats = json.loads(dss("stats q --json"))
        assert (stats["throttled"], stats["demand"], len(stats["busiest_keys"])) == (2, 2, 2)
        assert "\nthrottled 2\n" in dss("show q")
        assert dss("peek q").count(" key_max_in_flight\n") == 2
        assert dss("peek q --details").count("throttled by key_max_in_flight\n") == 2

    queue_command(scenario)


def test_unique_id__merges_sends_from_arguments_and_standard_input(queue_command, monkeypatch):
    def scenario(dss):
        assert "--unique-id applies to a single" in dss("send q a b --unique-id u", 2)
        first = dss("send q a --unique-id u").split()[-1]
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(b"b\n"))))
        assert f"duplicate of {first}" in dss("send q - --unique-id u")
        dss("receive q")
        assert dss("send q c --unique-id u").startswith("sent")

    queue_command(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_key_option__selects_one_tenant_in_each_command(queue_command):
    def scenario(dss):
        dss("send jobs first --key acme")
        dss("send jobs second --key globex")
        assert "--fair" in dss("pause jobs --key acme", 1)
        dss("create jobs --fair")
        dss("pause jobs --key acme")
        assert "--rate" in dss("limit jobs --key acme", 2)
        dss("limit jobs --key acme --rate 5/min")
        assert "5/min" in dss("overrides jobs")
        assert "key_paused" in dss("stats jobs --key acme")
        assert "first" not in dss("peek jobs --key globex")
        assert "1 deleted" in dss("purge jobs --key globex --yes")
        dss("resume jobs --key acme")
        dss("pause jobs --for 600")
        [paused] = [one for one in dss("show jobs").splitlines() if one.startswith("paused")]
        assert paused.split()[1] == "for"
        dss("resume jobs")
        assert "first" in dss("receive jobs")
        assert "must stay fair" in dss("create jobs --no-fair", 1)
        dss("limit jobs --key acme --rate=")
        dss("create jobs --no-fair")
        assert "no key" in dss("overrides jobs")

    queue_command(scenario)
