"""Tests the feature level and role in the handshake, including with releases that lack them."""

import hmac

import msgspec
import pytest

from dss.server.transport import handshake
from dss.server.transport.handshake import Acceptor, Dialer, HandshakeRefused, Hello, Welcome
from helpers.in_process.raft_nodes import identity

SECRET = b"s" * 32


class OldHello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The Hello message of a release without feature levels."""

    magic: str
    cluster_id: str
    node_id: str
    to: str
    incarnation: str
    boot_id: str
    nonce: bytes
    secret_id: bytes = b""


class OldWelcome(msgspec.Struct, frozen=True, array_like=True, tag=2):
    magic: str
    node_id: str
    incarnation: str
    boot_id: str
    nonce: bytes
    proof: bytes


encode = msgspec.msgpack.encode


def old_check(hello: bytes, data: bytes) -> None:
    """Verify a Welcome as an old release does: decode it, blank the proof and encode it again."""
    welcome = msgspec.msgpack.decode(data, type=OldWelcome)
    unsigned = encode(msgspec.structs.replace(welcome, proof=b""))
    assert hmac.compare_digest(handshake._prove(SECRET, b"accept", hello, unsigned), welcome.proof)


def shake(dialer, acceptor):
    welcome = acceptor.on_hello(dialer.hello())
    received, proof = dialer.on_welcome(welcome)
    return received, acceptor.on_proof(proof)


def test_both_announce_levels__each_learns_the_others():
    dialer = Dialer(identity("b", level=2), "a")
    welcome, hello = shake(dialer, Acceptor(identity("a", level=5), frozenset(("b",))))
    assert (welcome.feature_level, hello.feature_level) == (5, 2)


def test_dialer_without_levels__is_accepted_and_can_verify_the_welcome():
    acceptor = Acceptor(identity("a", level=5), frozenset(("b",)))
    secret_id = handshake._secret_id(SECRET)
    hello = encode(OldHello("dss-peer/1", "test", "b", "a", "i", "boot", b"n" * 32, secret_id))
    welcome = acceptor.on_hello(hello)
    old_check(hello, welcome)
    proof = encode(handshake.Proof(handshake._prove(SECRET, b"dial", hello, welcome)))
    assert acceptor.on_proof(proof).feature_level == 0


def test_acceptor_without_levels__supports_the_base_level():
    dialer = Dialer(identity("b", level=2), "a")
    received = msgspec.msgpack.decode(dialer.hello(), type=OldHello)
    assert received.secret_id == handshake._secret_id(SECRET), "it reads the longer hello"
    unsigned = OldWelcome("dss-peer/1", "a", "i", "boot", b"n" * 32, b"")
    proof = handshake._prove(SECRET, b"accept", dialer.hello(), encode(unsigned))
    welcome, _ = dialer.on_welcome(encode(msgspec.structs.replace(unsigned, proof=proof)))
    assert welcome.feature_level == 1


@pytest.mark.parametrize("side", ["hello", "welcome"])
def test_level_altered_in_transit__is_refused(side):
    dialer = Dialer(identity("b", level=1), "a")
    acceptor = Acceptor(identity("a", level=1), frozenset(("b",)))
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
