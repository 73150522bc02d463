"""The phrases that clients match: released nodes sent them, and today's nodes still do."""

import pytest

from dss.base import error_text
from dss.server.core.locks import rejections
from dss.server.core.queues.views import suggest_remedy
from dss.server.services.queues.types import unknown_queue
from helpers.in_process.queue_servers import run_with_queue_servers


def test_messages_of_released_nodes__are_recognized() -> None:
    assert error_text.is_unknown_route("no route GET /v1/x; GET /docs lists them")
    assert not error_text.is_unknown_route("key 'no route ' is not in the cache")
    assert error_text.is_unknown_request("invalid", "unknown op 'release'; known: ack, nack")
    invalid_item = "field 'messages[...].key': Expected `str`, got `int`"
    assert error_text.is_about_item(invalid_item, "messages")
    assert not error_text.is_about_item(invalid_item, "receipts")
    assert error_text.with_item_index(invalid_item, "messages", 7).startswith("field 'messages[7].")


@pytest.mark.parametrize(
    ("result", "advice"),
    [
        (rejections.session_expired("0" * 32), error_text.NEW_SESSION_ADVICE),
        (rejections.window_full(), error_text.RAISE_ACK_ADVICE),
        (rejections.session_results_full(), error_text.RAISE_ACK_ADVICE),
    ],
)
def test_lock_errors__contain_the_advice_that_the_sdk_replaces(result, advice: str) -> None:
    assert advice in result[1]["message"]


def test_unknown_queue__ends_with_the_queue_to_create() -> None:
    cause, name = error_text.queue_to_create(unknown_queue("a b").message)
    assert (cause, name) == ("queue 'a b' does not exist", "a b")
    assert error_text.queue_to_create("queue 'a' is full") is None


def test_full_queue__suggests_commands_that_the_cli_can_rewrite() -> None:
    counts = dict.fromkeys(("ready", "leased", "delayed", "behind"), 0)
    advice = suggest_remedy("q", counts | {"dead": 1}) + suggest_remedy("q", counts | {"dead": 0})
    commands = [error_text.suggested_command(words, "q") for words in error_text.CAPACITY_COMMANDS]
    assert sum(command in advice for command in commands) == advice.count("(dss queue") == 3


def test_current_node__sends_the_phrases_that_released_clients_match() -> None:
    async def scenario(servers) -> None:
        assert error_text.is_unknown_route((await servers.get("q/nothing"))[1]["detail"])
        stream = await servers.stream()
        await stream.one("queue.put", queue="q", settings={})
        _, error = await stream.one("no_such_op", queue="q")
        assert error_text.is_unknown_request(error["code"], error["message"])
        _, error = await stream.one("purge", queue="q", no_such_field=1)
        assert "upgrade the nodes" in error_text.with_upgrade_advice(
            error["code"], error["message"]
        )
        _, error = await stream.one("send", queue="q", messages=[{"body_json": b"1", "key": 1}])
        assert error_text.is_about_item(error["message"], "messages")

    run_with_queue_servers(scenario)
