"""Key patterns select the same keys as on Redis."""

import random

import redis

from dss.django.key_patterns import KeyPattern
from helpers.processes.backing_stores import redis_server

TOKENS = ["a", "b", ".", "]", "*", "*", "?", "[ab]", "[^a]", "[c-a]", "[!a]", "[\\]]", "\\*", "[]"]


def test_random_patterns__match_as_on_redis(tmp_path):
    rng = random.Random(1)
    keys = {"".join(rng.choices("aabbc.*]!\n", k=rng.randint(1, 5))) for _ in range(300)}
    with (
        redis_server(tmp_path) as port,
        redis.Redis("127.0.0.1", port, decode_responses=True) as server,
    ):
        server.mset(dict.fromkeys(keys, 1))
        for _ in range(500):
            text = "".join(rng.choices(TOKENS, k=rng.randint(1, 5)))
            pattern = KeyPattern(text)
            found = [key for key in keys if key.startswith(pattern.prefix)]
            found = found if pattern.is_prefix else filter(pattern.matches, found)
            assert set(found) == set(server.keys(text)), text


def test_pattern_with_many_stars__does_not_hang():
    assert not KeyPattern("*a" * 50 + "*b").matches("a" * 200)
