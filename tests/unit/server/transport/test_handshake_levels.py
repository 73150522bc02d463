"""Tests the feature level and role in the handshake."""

import msgspec
import pytest

from dss.server.transport import handshake
from dss.server.transport.handshake import Acceptor, Dialer, HandshakeRefused, Hello, Welcome
from helpers.in_process.raft_nodes import identity

encode = msgspec.msgpack.encode


def shake(dialer, acceptor):
    welcome = acceptor.on_hello(dialer.hello())
    received, proof = dialer.on_welcome(welcome)
    return received, acceptor.on_proof(proof)


def test_both_announce_levels__each_learns_the_others():
    dialer = Dialer(identity("b", level=7), "a")
    welcome, hello = shake(dialer, Acceptor(identity("a", level=8), frozenset(("b",))))
    assert (welcome.feature_level, hello.feature_level) == (8, 7)


REMEDY = "supports only feature level 6, and its peers need 7. Upgrade it, or unset its FEATURE_"


def test_dialer_below_the_lowest_level__is_refused_with_the_remedy():
    acceptor = Acceptor(identity("a"), frozenset(("b",)))
    with pytest.raises(HandshakeRefused, match=f"'b' {REMEDY}"):
        acceptor.on_hello(Dialer(identity("b", level=6), "a").hello())


def test_acceptor_below_the_lowest_level__is_refused_with_the_remedy():
    with pytest.raises(HandshakeRefused, match=f"'a' {REMEDY}"):
        shake(Dialer(identity("b"), "a"), Acceptor(identity("a", level=6), frozenset(("b",))))


def test_dialer_of_a_release_without_levels__is_refused():
    hello = encode([1, "dss-peer/1", "test", "b", "a", "i", "boot", b"n" * 32, b""])
    with pytest.raises(HandshakeRefused, match="supports only feature level 1"):
        Acceptor(identity("a"), frozenset(("b",))).on_hello(hello)


@pytest.mark.parametrize("side", ["hello", "welcome"])
def test_level_altered_in_transit__is_refused(side):
    dialer = Dialer(identity("b", level=7), "a")
    acceptor = Acceptor(identity("a", level=7), frozenset(("b",)))
    hello = dialer.hello()
    if side == "hello":
        fields = msgspec.msgpack.decode(hello)
        fields[1 + Hello.__struct_fields__.index("feature_level")] = 9  # index 0 is the tag
        hello = encode(fields)
    welcome = acceptor.on_hello(hello)
    if side == "welcome":
        fields = msgspec.msgpack.decode(welcome)
        fields[1 + Welcome.__struct_fields__.index("feature_level")] = 9
        welcome = encode(fields)
    with pytest.raises(HandshakeRefused, match="CLUSTER_SECRET"):
        dialer.on_welcome(welcome)


def test_node_in_no_peer_list__is_accepted_if_it_announces_a_role():
    acceptor = Acceptor(identity("a", role="lock"), frozenset())
    welcome, hello = shake(Dialer(identity("b", role="queue"), "a"), acceptor)
    assert (welcome.role, hello.role) == ("lock", "queue")
    with pytest.raises(HandshakeRefused, match="in no peer list"):
        shake(Dialer(identity("b"), "a"), Acceptor(identity("a"), frozenset()))


@pytest.mark.parametrize("data", [b"\x92\x04\xa2\xff\xfe", b"\x91" * 3_000])
def test_malformed_handshake__is_refused(data):
    with pytest.raises(HandshakeRefused, match="not a DSS peer"):
        handshake.decode(data)
