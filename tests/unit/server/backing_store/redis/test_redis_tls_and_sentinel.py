"""The Redis backing store with TLS and with Sentinels, against real servers."""

import asyncio
import re
import shutil
import socket
import ssl
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path

import pytest
import redis

from dss.server.backing_store import StoreChanged, open_store, update_credentials
from dss.server.backing_store.ports import BackingStore, Stored, StoreUnavailable
from dss.server.backing_store.redis.sentinel import SentinelServer
from dss.server.config.memory_url import Credentials, RedisLocation, parse_memory_url
from helpers.processes.backing_stores import redis_server, run_with_memory, sentinel
from helpers.processes.free_ports import free_port
from helpers.processes.openssl_ca import OpensslCa
from helpers.waiting import run, until

NAME = "redis.example"


def stored(version: int) -> Stored:
    return Stored(b"x", version, "text/plain", 0)


async def acquire_slot(memory: BackingStore) -> int:
    """Acquire slot 0 and return its sequence. Retry timeouts, which a busy machine can cause."""
    for _ in range(50):
        try:
            return (await memory.acquire_slots("me", 1, [0]))[0]
        except StoreUnavailable as error:
            if "timed out" not in error.message:
                raise
    raise AssertionError("every attempt timed out")


async def works(memory: BackingStore) -> None:
    assert await acquire_slot(memory) > 0
    assert await memory.read(0, "k") is None


@pytest.fixture
def named(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the host name NAME resolve to 127.0.0.1."""
    real = asyncio.BaseEventLoop.getaddrinfo

    async def look_up(loop: asyncio.BaseEventLoop, host: str, port: int, **more: int) -> object:
        return await real(loop, "127.0.0.1" if host == NAME else host, port, **more)

    monkeypatch.setattr(asyncio.BaseEventLoop, "getaddrinfo", look_up)


async def refused(memory: BackingStore) -> None:
    with pytest.raises(StoreUnavailable, match=r"(?i)certificate"):
        await acquire_slot(memory)


@pytest.fixture
def ca(tmp_path: Path) -> OpensslCa:
    return OpensslCa(tmp_path / "ca")


def tls_redis(
    folder: Path, ca: OpensslCa, *, client_certificates: str = "no", authority_id: str = "keyid"
) -> AbstractContextManager[int]:
    """Run a Redis that accepts only TLS, with a certificate for NAME, and yield its port."""
    port = free_port()
    certificate, key = ca.issue("redis", f"DNS:{NAME}", authority_id)
    options = ("--port", "0", "--tls-port", str(port), "--tls-auth-clients", client_certificates,
               "--tls-cert-file", str(certificate), "--tls-key-file", str(key),
               "--tls-ca-cert-file", str(ca.bundle))  # fmt: skip
    return redis_server(folder, *options, port=port)


def test_tls__the_certificate_must_match_the_host_name(
    tmp_path: Path, ca: OpensslCa, named: None
) -> None:
    trust = f"ssl_ca_certs={ca.bundle}"
    with tls_redis(tmp_path, ca) as port:
        run_with_memory(f"rediss://{NAME}:{port}/0?{trust}", works)
        run_with_memory(f"rediss://127.0.0.1:{port}/0?ssl_cert_reqs=none", works)
        run_with_memory(f"rediss://127.0.0.1:{port}/0?{trust}&ssl_check_hostname=false", works)
        run_with_memory(f"rediss://{NAME}:{port}/0", refused)
        run_with_memory(f"rediss://127.0.0.1:{port}/0?ssl_check_hostname=false", refused)
        run_with_memory(f"rediss://127.0.0.1:{port}/0?{trust}", refused)


def test_certificate_without_authority_key_identifier__is_accepted_on_every_python(
    tmp_path: Path, ca: OpensslCa, named: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def default_since_3_13() -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    with tls_redis(tmp_path, ca, authority_id="none") as port:
        monkeypatch.setattr(ssl, "create_default_context", default_since_3_13)
        run_with_memory(f"rediss://{NAME}:{port}/0?ssl_ca_certs={ca.bundle}", works)


def test_ca_in_ssl_cert_file__is_trusted_and_replaced_without_a_restart(
    tmp_path: Path, ca: OpensslCa, named: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The operator passes `spec.redis.caSecretName` to the cache nodes in this variable."""
    bundle = OpensslCa(tmp_path / "other").bundle
    monkeypatch.setenv("SSL_CERT_FILE", str(bundle))

    async def scenario(memory: BackingStore) -> None:
        await refused(memory)
        shutil.copyfile(ca.bundle, bundle)
        await works(memory)

    with tls_redis(tmp_path, ca) as port:
        run_with_memory(f"rediss://{NAME}:{port}/0", scenario)


def test_redis_requires_a_client_certificate__the_url_supplies_it(
    tmp_path: Path, ca: OpensslCa, named: None
) -> None:
    certificate, key = ca.issue("cache", "DNS:cache-1")
    query = f"ssl_ca_certs={ca.bundle}&ssl_certfile={certificate}&ssl_keyfile={key}"
    with tls_redis(tmp_path, ca, client_certificates="yes") as port:
        run_with_memory(f"rediss://{NAME}:{port}/0?{query}", works)


def test_unusable_tls_file__the_error_names_the_file_and_the_problem(ca: OpensslCa) -> None:
    certificate, key = ca.issue("cache", "DNS:cache-1")
    _, other_key = ca.issue("other", "DNS:cache-2")
    missing = key.with_name("missing")
    cases = {
        f"ssl_ca_certs={missing}": f"ssl_ca_certs {missing}: No such file or directory",
        f"ssl_ca_certs={key}": f"ssl_ca_certs {key}: expected PEM certificates",
        f"ssl_keyfile={key}": f"ssl_keyfile {key}: also set ssl_certfile",
        f"ssl_certfile={certificate}&ssl_keyfile={missing}": f"ssl_keyfile {missing}: No such file",
        f"ssl_certfile={certificate}&ssl_keyfile={other_key}": f"{other_key}: expected a PEM",
    }
    for query, problem in cases.items():

        async def fails(memory: BackingStore, problem: str = problem) -> None:
            with pytest.raises(StoreUnavailable, match=re.escape(problem)):
                await acquire_slot(memory)

        run_with_memory(f"rediss://127.0.0.1:{free_port()}/0?{query}", fails)


@pytest.mark.slow
def test_sentinel__the_master_is_found_before_and_after_a_failover(tmp_path: Path) -> None:
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
    with ExitStack() as stack:  # stops the started servers even if a later one fails
        first = stack.enter_context(redis_server(tmp_path / "one", "--requirepass", "secret"))
        options = ("--requirepass", "secret", "--masterauth", "secret")
        second = stack.enter_context(redis_server(tmp_path / "two", *options))
        old, replica = (redis.Redis(port=port, password="secret") for port in (first, second))
        stack.enter_context(old)
        stack.enter_context(replica)
        replica.replicaof("127.0.0.1", first)
        settings = ("sentinel auth-pass main secret",)
        port = stack.enter_context(sentinel(tmp_path, first, *settings))
        sentinel_client = stack.enter_context(redis.Redis(port=port))

        def knows_the_replica() -> bool:
            try:
                return sentinel_client.execute_command("SENTINEL", "REPLICAS", "main") != []
            except redis.ConnectionError:
                return False

        async def scenario(memory: BackingStore) -> None:
            await until(lambda: replica.info("replication")["master_link_status"] == "up")
            await until(knows_the_replica)
            begin = await acquire_slot(memory)
            await memory.write(0, "k", stored(begin + 1))
            assert old.wait(1, 60_000) == 1
            await until(lambda: failed_over(sentinel_client))
            await until(lambda: old.info("replication")["role"] == "slave")
            version = begin + 1
            for _ in range(600):
                version += 1
                try:
                    await memory.write(0, "k", stored(version))
                    break
                except StoreUnavailable:  # the Sentinels still point to the old master
                    await asyncio.sleep(0.1)
            assert replica.hget("dss:{test}:line:k", "n") == b"%d" % version

        unused = free_port()
        run_with_memory(
            f"redis+sentinel://:secret@127.0.0.1:{unused},127.0.0.1:{port}/main/0", scenario
        )

        async def unknown(memory: BackingStore) -> None:
            with pytest.raises(StoreUnavailable, match="does not monitor 'other'"):
                await acquire_slot(memory)

        run_with_memory(f"redis+sentinel://127.0.0.1:{port}/other", unknown)


def test_sentinel_does_not_reply__the_error_reports_a_timeout() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        url = f"redis+sentinel://127.0.0.1:{port}/main"
        server = SentinelServer(*parse_memory_url(url), 0.2, lambda: None)
        with pytest.raises(redis.RedisError, match=f"127.0.0.1:{port}: timed out"):
            run(server.connect())


def failed_over(sentinel_client: redis.Redis) -> bool:
    try:
        sentinel_client.execute_command("SENTINEL", "FAILOVER", "main")
    except redis.ResponseError:  # the Sentinel has no eligible replica yet
        return False
    return True


@pytest.mark.parametrize(
    ("url", "place", "credentials"),
    [
        ("redis://h", RedisLocation((("h", 6379),), "", 0, None), Credentials()),
        ("redis://:a%2Fb@h:1/3", RedisLocation((("h", 1),), "", 3, None), Credentials(None, "a/b")),
        ("rediss://u:p@[::1]:1", RedisLocation((("::1", 1),), "", 0, {}), Credentials("u", "p")),
        (
            "redis+sentinel://a,b:1/main/2",
            RedisLocation((("a", 26379), ("b", 1)), "main", 2, None),
            Credentials(),
        ),
        (
            "rediss+sentinel://a/main?ssl_check_hostname=false",
            RedisLocation((("a", 26379),), "main", 0, {"ssl_check_hostname": "false"}),
            Credentials(),
        ),
    ],
)
def test_urls(url: str, place: RedisLocation, credentials: Credentials) -> None:
    assert parse_memory_url(url) == (place, credentials)


@pytest.mark.parametrize(
    ("url", "found"),
    [
        ("redis://a,b/0", "several hosts"),
        ("redis+pair://a/0", "exactly two"),
        ("redis+pair://a,a:6379", "exactly two"),
        ("redis+sentinel://a", "without the NAME"),
        ("redis+sentinel://a/main/x", "not a number"),
        ("redis+sentinel://a,/main", "without a host"),
        ("rediss://:hunter2@a?ssl_cert_reqs=maybe", "ssl_cert_reqs: required or none"),
        ("rediss://:hunter2@a?timeout=1", "ssl_ca_certs, "),
    ],
)
def test_wrong_urls__say_what_is_wrong_and_no_password(url: str, found: str) -> None:
    with pytest.raises(ValueError, match=found) as caught:
        parse_memory_url(url)
    assert "hunter2" not in str(caught.value)


def test_another_option_or_service_name__is_another_store() -> None:
    old = "rediss+sentinel://:p@a/main"
    memory = open_store(old, "test")
    for new in ("rediss+sentinel://:p@a/other", "redis+sentinel://:p@a/main"):
        with pytest.raises(StoreChanged):
            update_credentials(memory, old, new)
    assert update_credentials(memory, old, "rediss+sentinel://:new@a/main")
