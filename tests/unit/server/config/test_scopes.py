"""Which actions and names a scope allows, and when one scope includes another."""

from dss.server.config.scopes import ACTIONS, Rule, Scope


def scope(*rules):
    """Build a scope from texts such as `lock.read,cache.* a/ b/`."""
    words = [rule.split(" ") for rule in rules]
    return Scope(Rule(tuple(actions.split(",")), tuple(prefixes)) for actions, *prefixes in words)


def test_rules__do_not_mix_their_actions_and_prefixes():
    mixed = scope("queue.send a/", "queue.receive b/")
    assert mixed.allows("queue.send", "a/1")
    assert not mixed.allows("queue.send", "b/1")
    assert not mixed.allows("queue.send", "a")
    assert mixed.prefixes["queue.describe"] == ("a/", "b/")
    assert not mixed.allows("queue.peek", "a/1")


def test_wildcards__stand_for_one_service_or_for_all():
    def allowed(one):
        return {action for action in ACTIONS if one.allows(action, "a")}

    assert allowed(scope("cache.* a")) == {"cache.read", "cache.write"}
    assert allowed(scope("* ")) == set(ACTIONS)


def test_included_actions__are_listed_transitively():
    for included in ACTIONS.values():
        assert {each for action in included for each in ACTIONS[action]} <= set(included)


def test_within__is_the_intersection_without_overlaps():
    several = scope("cache.read b/x/ a/ a/deep/ b/y/")
    assert several.within("cache.read") == ("a/", "b/x/", "b/y/")
    assert several.within("cache.read", "b") == ("b/x/", "b/y/")
    assert several.within("cache.read", "a/1") == ("a/1",)
    assert several.within("cache.read", "c") == several.within("cache.write") == ()


def test_includes__compares_rights_and_not_their_spelling():
    before = scope("cache.read a/x/", "lock.acquire a/")
    assert scope("cache.write,lock.* a/").includes(before)
    assert not scope("cache.write,lock.read a/").includes(before)
    assert not scope("* a/x/").includes(before)
