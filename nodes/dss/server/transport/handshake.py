"""The peer handshake: mutual authentication by HMAC with the cluster secret.

    dialer   -> Hello(magic, cluster, from, to, incarnation, boot, nonce, level)
    acceptor -> Welcome(magic, from, incarnation, boot, nonce, proof, level)   or Reject(reason)
    dialer   -> Proof(proof)                                                   or nothing, closes

`magic` names the protocol and its version. `incarnation` is the id of the sender's data directory,
`boot` is the id of its process, and `level` is the highest feature level (version of the replicated
behaviour) that it supports.

Each proof is an HMAC-SHA256 over a label and the transcript so far. The transcript includes a fresh
nonce from each side, so a recorded handshake cannot be replayed. Only TLS protects later frames.

Both sides announce their role and their feature level (base/levels.py), and refuse a peer whose
level is below SERVED_LEVEL_MIN.

This module does no I/O: it consumes and produces bytes.
"""

import hashlib
import hmac
import secrets
from collections.abc import Callable
from typing import Final

import msgspec

from dss.base.levels import BASE_LEVEL, SERVED_LEVEL_MIN
from dss.server.core.machine import DECODE_ERRORS
from dss.server.transport.ports import NO_LINEAGE, CacheList, Lineage

MAGIC: Final = "dss-peer/1"
NONCE_BYTES: Final = 32
HANDSHAKE_BYTES_MAX: Final = 4096
"""The size limit for a handshake message. A real one has a few hundred bytes."""


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    magic: str
    cluster_id: str
    node_id: str
    to: str
    incarnation: str
    boot_id: str
    nonce: bytes
    secret_id: bytes = b""
    """A fingerprint of the dialer's cluster secret. Two secrets are valid during a rotation."""
    feature_level: int = BASE_LEVEL
    """The highest feature level that the dialer supports."""
    role: str = ""
    """The dialer's node role: "lock", "queue" or "cache".

    A dialer that states its role may authenticate even if it is in no configured peer list.
    """
    cache_list: CacheList = CacheList()
    renews: bytes = b""
    """The id of the established link that this connection is to take over, if any."""
    lineage: Lineage = NO_LINEAGE


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=2):
    magic: str
    node_id: str
    incarnation: str
    boot_id: str
    nonce: bytes
    proof: bytes
    feature_level: int = BASE_LEVEL
    role: str = ""
    cache_list: CacheList = CacheList()
    renews: bool = False
    """True if the acceptor agrees to the Hello's `renews`."""
    lineage: Lineage = NO_LINEAGE


_PROOF_INDEX: Final = 1 + Welcome.__struct_fields__.index("proof")
"""The index of the proof in an encoded Welcome array, whose first element is the tag."""


class Proof(msgspec.Struct, frozen=True, array_like=True, tag=3):
    proof: bytes


class Reject(msgspec.Struct, frozen=True, array_like=True, tag=4):
    reason: str


HandshakeMessage = Hello | Welcome | Proof | Reject
_decoder = msgspec.msgpack.Decoder(HandshakeMessage)
_encode = msgspec.msgpack.Encoder().encode


class HandshakeRefused(Exception):
    """The handshake failed: one side did not accept the other as a node of its cluster."""


class Identity(msgspec.Struct, frozen=True):
    """The ids, secrets and capabilities that this process uses in peer handshakes."""

    cluster_id: str
    node_id: str
    incarnation: str
    boot_id: str
    secret: bytes
    previous_secret: bytes | None = None
    """The previous secret, which stays valid because a rotation reaches nodes at different times.
    """
    feature_level: int = SERVED_LEVEL_MIN
    """The highest feature level that this process supports."""
    role: str = ""
    cache_list: CacheList = CacheList()

    def __repr__(self) -> str:
        """Omit the secrets."""
        return f"Identity({self.cluster_id!r}, {self.node_id!r}, boot_id={self.boot_id!r})"

    @property
    def secrets(self) -> tuple[bytes, ...]:
        """The secrets that this process accepts, with the current one first."""
        return (self.secret,) if self.previous_secret is None else (
            self.secret, self.previous_secret,
        )  # fmt: skip

    def with_boot(self, boot_id: str, cache_list: CacheList) -> Identity:
        """Return a copy with a new `boot_id` (the id of this process run) and cache node list.

        Peers treat a new `boot_id` as a restart of this node.
        """
        return msgspec.structs.replace(self, boot_id=boot_id, cache_list=cache_list)

    def with_secret(self, secret: bytes) -> Identity:
        """Return a copy that uses `secret`, and still accepts the secret that it replaces."""
        return msgspec.structs.replace(self, secret=secret, previous_secret=self.secret)


def decode(data: bytes) -> HandshakeMessage:
    try:
        message: HandshakeMessage = _decoder.decode(data)
    except DECODE_ERRORS as error:
        raise HandshakeRefused(f"not a DSS peer: {error}") from error
    return message


def _check_level(message: Hello | Welcome) -> None:
    """Refuse a peer that cannot follow a Raft group to the lowest level at which it serves."""
    if message.feature_level < SERVED_LEVEL_MIN:
        raise HandshakeRefused(
            f"{message.node_id[:64]!r} supports only feature level {message.feature_level}, and "
            f"its peers need {SERVED_LEVEL_MIN}. Upgrade it, or unset its FEATURE_LEVEL_MAX"
        )


def _secret_id(secret: bytes) -> bytes:
    """Return a short fingerprint that identifies a secret without revealing it."""
    return hmac.new(secret, b"secret id", "sha256").digest()[:8]


def _link_id(hello: bytes, welcome: bytes) -> bytes:
    """Return an id that only the two ends of a connection know, if the connection uses TLS."""
    return hashlib.sha256(hello + welcome).digest()


def _prove(secret: bytes, label: bytes, *transcript: bytes) -> bytes:
    mac = hmac.new(secret, label, "sha256")
    for part in transcript:
        mac.update(len(part).to_bytes(4, "big"))
        mac.update(part)
    return mac.digest()


def _with_proof(welcome: bytes, proof: bytes) -> bytes:
    """Return the encoded Welcome message with its `proof` field replaced.

    Fields that a newer release has appended to the message are preserved.
    """
    fields = msgspec.msgpack.decode(welcome)
    fields[_PROOF_INDEX] = proof
    return _encode(fields)


class Dialer:
    """The dialing side of a handshake: send `hello()`, then pass the reply to `on_welcome`."""

    def __init__(
        self, me: Identity, to: str, renews: bytes = b"", lineage: Lineage = NO_LINEAGE
    ) -> None:
        self._me = me
        self._to = to
        self.secret = self.link_id = b""
        """The secret that the handshake has used, and the link's id. `on_welcome` sets them."""
        self._hello = _encode(
            Hello(
                MAGIC,
                me.cluster_id,
                me.node_id,
                to,
                me.incarnation,
                me.boot_id,
                secrets.token_bytes(NONCE_BYTES),
                _secret_id(me.secret),
                me.feature_level,
                me.role,
                me.cache_list,
                renews,
                lineage,
            )
        )

    def hello(self) -> bytes:
        return self._hello

    def on_welcome(self, data: bytes) -> tuple[Welcome, bytes]:
        """Verify the acceptor's Welcome. Return it, and the encoded Proof to send back."""
        message = decode(data)
        if isinstance(message, Reject):
            raise HandshakeRefused(f"{self._to} refused: {message.reason[:200]}")
        if not isinstance(message, Welcome) or message.magic != MAGIC:
            raise HandshakeRefused(f"{self._to} did not respond with a Welcome message")
        if message.node_id != self._to:
            raise HandshakeRefused(f"dialed {self._to}, but {message.node_id[:64]} answered")
        unsigned = _with_proof(data, b"")
        for secret in self._me.secrets:
            expected = _prove(secret, b"accept", self._hello, unsigned)
            if hmac.compare_digest(expected, message.proof):
                _check_level(message)
                self.secret, self.link_id = secret, _link_id(self._hello, data)
                return message, _encode(Proof(_prove(secret, b"dial", self._hello, data)))
        raise HandshakeRefused(f"{self._to} does not know this cluster's CLUSTER_SECRET")


class Acceptor:
    """The accepting side of a handshake: call `on_hello`, send its result, then call `on_proof`.

    Args:
        admit: applies the connection's own checks to the Hello, and may raise HandshakeRefused. It
            returns True if the connection renews a link.
    """

    def __init__(
        self,
        me: Identity,
        known: frozenset[str],
        admit: Callable[[Hello], bool] = lambda hello: False,
        introduce: Callable[[str], Lineage] = lambda node_id: NO_LINEAGE,
    ) -> None:
        self._introduce = introduce
        self._me = me
        self._known = known
        self._admit = admit
        self.link_id = b""
        self.secret = me.secret
        self._hello_bytes = b""
        self._welcome_bytes = b""
        self._hello: Hello | None = None
        self.caller = ("", "")
        """The (node_id, boot_id) that the dialer claims. It is unverified until `on_proof`."""

    def on_hello(self, data: bytes) -> bytes:
        """Validate the dialer's Hello and return the encoded Welcome to send back."""
        me = self._me
        message = decode(data)
        if not isinstance(message, Hello) or message.magic != MAGIC:
            raise HandshakeRefused("expected a hello")
        _check_level(message)
        renews = self._admit(message)
        if message.cluster_id != me.cluster_id:
            raise HandshakeRefused(f"this is cluster {me.cluster_id!r}")
        if message.to != me.node_id:
            raise HandshakeRefused(f"this is node {me.node_id!r}")
        known = message.node_id in self._known or message.role
        if not known or message.node_id == me.node_id:
            raise HandshakeRefused(f"{message.node_id[:64]!r} is in no peer list of {me.node_id}")
        if len(message.nonce) != NONCE_BYTES:
            raise HandshakeRefused("bad nonce")
        welcome = _encode(
            Welcome(
                MAGIC,
                me.node_id,
                me.incarnation,
                me.boot_id,
                secrets.token_bytes(NONCE_BYTES),
                b"",
                me.feature_level,
                me.role,
                me.cache_list,
                renews,
                self._introduce(message.node_id),
            )
        )
        self.secret = next(
            (known for known in me.secrets if _secret_id(known) == message.secret_id), me.secret
        )
        proof = _prove(self.secret, b"accept", data, welcome)
        self._hello_bytes = data
        self._welcome_bytes = _with_proof(welcome, proof)
        self.link_id = _link_id(data, self._welcome_bytes)
        self._hello = message
        self.caller = (message.node_id, message.boot_id)
        return self._welcome_bytes

    def on_proof(self, data: bytes) -> Hello:
        """Verify the dialer's Proof and return its Hello, which is now authenticated."""
        message = decode(data)
        assert self._hello is not None
        if not isinstance(message, Proof):
            raise HandshakeRefused("expected a proof")
        expected = _prove(self.secret, b"dial", self._hello_bytes, self._welcome_bytes)
        if not hmac.compare_digest(expected, message.proof):
            raise HandshakeRefused("wrong CLUSTER_SECRET")
        return self._hello


def reject(reason: str) -> bytes:
    return _encode(Reject(reason))
