"""Peer links with TLS, and their renewal when certificates or the cluster secret change."""

import asyncio
import contextlib
import itertools
import shutil

import psutil
import pytest
import uvloop
from msgspec.structs import replace

from dss.base.errors import DssError
from dss.base.limits import PEER_HANDSHAKES_MAX
from dss.local.certificates import CertificateDirectory
from dss.server.core.raft.messages import TimeoutNow
from dss.server.transport import links as links_module
from dss.server.transport import renewal
from dss.server.transport.tls import Tls
from helpers.in_process.links import OpenLinks
from helpers.in_process.raft_nodes import identity, specs
from helpers.inputs.tls_files import subject, tls_config
from helpers.processes.free_ports import free_port
from helpers.waiting import run, until

NAMES = ("lock-1", "lock-2", "cache-1")
NEW_SECRET = b"n" * 32


@pytest.fixture(autouse=True)
def fast_checks(monkeypatch):
    monkeypatch.setattr(renewal, "CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(links_module, "FALLBACK_DIAL_AFTER_S", 0.05)


class Net:
    """Nodes in one process, with certificates from one directory."""

    def __init__(self, path):
        self.directory = CertificateDirectory(path / "certs")
        self.directory.issue(map(subject, NAMES))
        self.specs = {spec.id: spec for spec in specs(*NAMES)}
        self.started = []
        self.roles = {}
        self.servers = []

    async def start(self, name, mode="require", *, files_of="", knows=NAMES[:2], **options):
        """Start a node. With `files_of`, it uses the certificate of that other node."""
        directory = options.pop("directory", self.directory)
        me = self.specs[name]
        tls = None if mode == "off" else Tls(tls_config(directory, me, mode, files_of))
        peers = options.pop("peers", [self.specs[each] for each in knows])
        role = options.pop("role", name.partition("-")[0])
        roles = self.roles[name] = {peer.id: peer.id.partition("-")[0] for peer in peers}
        links = OpenLinks(
            identity(name, role=role, **options), me, "127.0.0.1", peers, tls, roles.get
        )
        self.started.append(links)
        await links.start()
        return links

    async def pair(self, first="require", second="require"):
        one, two = await self.start("lock-1", first), await self.start("lock-2", second)
        await until(lambda: one.peer("lock-2") and two.peer("lock-1"))
        return one, two

    def run(self, scenario):
        async def main():
            try:
                await scenario()
            finally:
                for server in self.servers:  # uvloop cannot close while a server listens.
                    server.close()
                for links in self.started:
                    await links.stop()
                await asyncio.sleep(0.05)

        run(main(), loop_factory=uvloop.new_event_loop)


@pytest.fixture
def net(tmp_path):
    return Net(tmp_path)


@contextlib.asynccontextmanager
async def uninterrupted(one, two):
    """Send numbered messages both ways, and check that none is lost, repeated or reordered."""
    events, received, sent = [], {one: [], two: []}, itertools.count()
    for links in (one, two):
        links.on_link(lambda *event: events.append(event))
        links.on_cast("n", lambda _, body, links=links: received[links].append(int(body[:12])))
    replies = []
    one.on_call("wait", lambda peer, body, reply: replies.append(reply))
    call = two.call("lock-1", "wait", b"", 60_000)
    await until(lambda: replies)

    async def send():
        while True:
            number = next(sent)
            body = (b"%12d" % number).ljust(200_000 if number % 50 == 0 else 20)
            one.cast("lock-2", "n", body)
            two.cast("lock-1", "n", body)
            await asyncio.sleep(0)

    sender = asyncio.create_task(send())
    try:
        yield
    finally:
        sender.cancel()
    count = next(sent)
    await until(lambda: events or min(map(len, received.values())) >= count)
    assert not events
    assert received[one] == received[two] == list(range(count))
    replies[0](200, b"late")
    assert await call == b"late"


def open_sockets():
    return len(psutil.Process().net_connections("tcp"))


def is_current(*nodes):
    return all(
        link.predecessor is None and not links._renewals._is_outdated(link)
        for links in nodes
        for link in links.up.values()
    )


@pytest.mark.parametrize(
    ("first", "second", "version"),
    [
        ("require", "require", "TLSv1.3"),
        ("require", "allow", "TLSv1.3"),
        ("allow", "allow", "TLSv1.3"),
        ("allow", "off", None),
        ("off", "allow", None),
    ],
)
def test_neighbouring_modes__connect(net, first, second, version):
    async def scenario():
        one, _ = await net.pair(first, second)
        session = one.up["lock-2"].transport.get_extra_info("ssl_object")
        assert (session and session.version()) == version
        assert one.plaintext_peers() == ([] if version else ["lock-2"])

    net.run(scenario)


@pytest.mark.parametrize(
    ("first", "second", "reason"),
    [("require", "off", "TLS=require refuses plaintext"), ("off", "require", "TLS=off")],
)
def test_require_and_off__do_not_connect_and_say_why(net, first, second, reason):
    async def scenario():
        one, two = await net.start("lock-1", first), await net.start("lock-2", second)
        await until(lambda: reason in two.links()["lock-1"]["reason"])
        assert not one.up

    net.run(scenario)


@pytest.mark.parametrize("role", ["lock", "cache", ""])
@pytest.mark.parametrize("impostor", ["lock-1", "lock-2"])
def test_cache_key_with_the_cluster_secret__cannot_act_as_a_lock_node(net, impostor, role, caplog):
    async def scenario():
        [victim] = {"lock-1", "lock-2"} - {impostor}
        honest = await net.start(victim)
        honest.on_link(lambda *event: pytest.fail("the impostor is connected"))
        await net.start(impostor, files_of="cache-1", role=role)
        await until(lambda: f"the certificate of {impostor!r}" in caplog.text)
        assert not honest.up

    net.run(scenario)


def test_node_in_no_peer_list__is_admitted_only_in_its_certificates_role(net, caplog):
    async def scenario():
        one = await net.start("lock-1", knows=["lock-1"])
        impostor = await net.start("lock-2", files_of="cache-1")
        await until(lambda: "is for cache nodes, not for lock nodes" in caplog.text)
        await impostor.stop()
        await net.start("lock-2")
        await until(lambda: one.peer("lock-2"))

    net.run(scenario)


def test_cache_key_takes_the_id_of_a_future_lock_node__is_disconnected_when_that_joins(net):
    async def scenario():
        one = await net.start("lock-1", knows=["lock-1"])
        await net.start("lock-2", files_of="cache-1", role="cache")
        await until(lambda: one.peer("lock-2"))
        net.roles["lock-1"]["lock-2"] = "lock"
        await until(lambda: not one.up)

    net.run(scenario)


def test_cache_node__cannot_send_raft_messages_or_lock_requests(net):
    async def scenario():
        lock = await net.start("lock-1", knows=["cache-1"])
        cache = await net.start("cache-1", knows=["lock-1"])
        seen = []
        lock.on_raft(lambda peer, messages: seen.extend(messages))
        lock.on_cast("raft.forward", lambda peer, body: seen.append(body))
        for method in ("locks.read", "link.echo"):
            lock.on_call(method, lambda peer, body, reply: reply(200, b"ok"))
        await until(lambda: cache.peer("lock-1") and lock.peer("cache-1"))
        cache.send("lock-1", TimeoutNow(*[1] * len(TimeoutNow.__struct_fields__)))
        cache.cast("lock-1", "raft.forward", b"")
        with pytest.raises(DssError, match="is a cache node"):
            await cache.call("lock-1", "locks.read", b"", 30_000)
        assert await cache.call("lock-1", "link.echo", b"", 30_000) == b"ok"
        assert not seen

    net.run(scenario)


def test_names__come_from_the_peer_list_and_not_from_the_address(net, caplog):
    async def scenario():
        net.directory.issue([subject(name, "localhost") for name in NAMES])
        net.specs = {name: replace(spec, host="localhost") for name, spec in net.specs.items()}
        one, two = await net.pair()
        await one.stop()
        elsewhere = replace(net.specs["lock-2"], host="lock-2.invalid")
        one = await net.start("lock-1", peers=[elsewhere])
        await until(lambda: "names localhost, but" in two.links()["lock-1"]["reason"])
        assert not one.up

    net.run(scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_ca_is_replaced_one_node_at_a_time__no_message_is_lost(net, order):
    async def scenario():
        nodes = await net.pair()
        directory = net.directory
        reissue = lambda: directory.issue(map(subject, NAMES))  # noqa: E731
        async with uninterrupted(*nodes):
            for step in (directory.add_authority, reissue, directory.remove_old_authorities):
                step()
                for index in order:
                    before = nodes[0].up["lock-2"]
                    nodes[index].tls.reload()
                    await until(lambda old=before: old.closed.done() and is_current(*nodes))
        assert all(len(links.connections) == 1 for links in nodes)

    net.run(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_unused_ca_is_removed_while_dials_fail__the_link_stays_up(net):
    async def scenario():
        net.directory.add_authority()
        net.directory.issue(map(subject, NAMES))
        one, two = await net.pair()
        dials = []

        async def dial(*args, **options):
            dials.append(args)
            raise OSError("DNS lookup timed out")

        two.dial = dial
        async with uninterrupted(one, two):
            net.directory.remove_old_authorities()
            two.tls.reload()
            await until(lambda: len(dials) > 2 * renewal.WITHDRAWN_CHECKS_MAX)

    net.run(scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("thief", ["lock-1", "lock-2"])
def test_ca_is_removed__closes_the_link_of_a_node_that_has_only_an_old_key(net, thief, tmp_path):
    async def scenario():
        stolen = CertificateDirectory(shutil.copytree(net.directory.path, tmp_path / "stolen"))
        [name] = {"lock-1", "lock-2"} - {thief}
        honest = await net.start(name)
        reasons = []
        honest.on_link(lambda node, up, reason: reasons.append(reason))
        await net.start(thief, directory=stolen)
        await until(lambda: honest.peer(thief))
        net.directory.add_authority()
        net.directory.issue(map(subject, NAMES))
        net.directory.remove_old_authorities()
        honest.tls.reload()
        await until(lambda: not honest.up)
        assert reasons[-1].endswith("has been withdrawn")

    net.run(scenario)


def test_bundle_lists_node_certificates_instead_of_a_ca__removing_one_closes_its_link(net):
    async def scenario():
        path = net.directory.path
        pinned = [(path / name / "tls.crt").read_bytes() for name in NAMES[:2]]
        for name in NAMES[:2]:
            (path / name / "ca.crt").write_bytes(b"".join(pinned))
        one, _ = await net.pair()
        (path / "lock-1/ca.crt").write_bytes(pinned[0])
        one.tls.reload()
        await until(lambda: not one.up)

    net.run(scenario)


@pytest.mark.parametrize("mode", ["off", "require"])
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_secret_is_rotated__no_message_is_lost_and_the_old_secret_is_useless(net, mode, order):
    async def scenario():
        nodes = await net.pair(mode, mode)
        async with uninterrupted(*nodes):
            for index in order:
                assert nodes[index].use_secret(NEW_SECRET)
                await until(lambda: is_current(*nodes))
            await until(lambda: all(links.identity.secrets == (NEW_SECRET,) for links in nodes))
        await nodes[1].stop()
        thief = await net.start("lock-2", mode)
        await until(lambda: "CLUSTER_SECRET" in thief.links()["lock-1"]["reason"])
        assert not nodes[0].up

    net.run(scenario)


def test_node_keeps_the_old_secret__is_disconnected_after_the_overlap(net, monkeypatch):
    monkeypatch.setattr(renewal, "SECRET_OVERLAP_S", 0.2)

    async def scenario():
        one, two = await net.pair("off", "off")
        one.use_secret(NEW_SECRET)
        await until(lambda: "CLUSTER_SECRET" in two.links()["lock-1"]["reason"])
        assert not one.up

    net.run(scenario)


def test_plaintext_link_after_a_certificate_mistake__moves_to_tls_once_it_is_fixed(net, tmp_path):
    async def scenario():
        foreign = CertificateDirectory(tmp_path / "foreign")
        foreign.issue([subject("lock-2")])
        one = await net.start("lock-1", "allow")
        two = await net.start("lock-2", "allow", directory=foreign)
        await until(lambda: one.plaintext_peers() and two.plaintext_peers())
        async with uninterrupted(one, two):
            shutil.copytree(net.directory.path, foreign.path, dirs_exist_ok=True)
            two.tls.reload()
            await until(lambda: not one.plaintext_peers() and is_current(one, two))

    net.run(scenario)


@pytest.mark.parametrize("broken", ["old", "new"])
def test_connection_breaks_during_a_renewal__both_nodes_learn_that_the_link_was_down(net, broken):
    async def scenario():
        one, two = await net.pair()
        downs = set()
        for links in (one, two):
            links.on_link(lambda node, up, reason: up or downs.add(node))
        old = one.up["lock-2"]
        old.transport.pause_reading()
        one.use_secret(NEW_SECRET)
        await until(lambda: old.successor)
        (old if broken == "old" else old.successor).close("broken for a test")
        await until(lambda: len(downs) == 2 and one.up and two.up)
        await until(lambda: len(one.connections) == len(two.connections) == 1)

    net.run(scenario)


@pytest.mark.parametrize("mode", ["off", "require"])
def test_relay_changes_one_byte__only_tls_breaks_the_link_instead_of_delivering_it(net, mode):
    async def scenario():
        armed, relays = [], []

        async def copy(reader, writer):
            with contextlib.closing(writer), contextlib.suppress(OSError):
                while data := bytearray(await reader.read(65_536)):
                    if armed and len(data) > 1_000:
                        data[armed.pop()] ^= 1
                    writer.write(data)

        async def relay(reader, writer):
            relays.append(asyncio.current_task())
            target = await asyncio.open_connection("127.0.0.1", net.specs["lock-1"].peer_port)
            await asyncio.gather(copy(reader, target[1]), copy(target[0], writer))

        detour = replace(net.specs["lock-1"], peer_port=free_port())
        server = await asyncio.start_server(relay, "127.0.0.1", detour.peer_port)
        net.servers.append(server)
        one = await net.start("lock-1", mode, knows=["lock-1"])
        two = await net.start("lock-2", mode, peers=[detour])
        received, downs = [], []
        one.on_cast("value", lambda peer, body: received.append(body))
        one.on_link(lambda node, up, reason: up or downs.append(reason))
        await until(lambda: one.up and two.up)
        armed.append(500)
        two.cast("lock-1", "value", b"0" * 2_000)
        await until(lambda: received or downs)
        if mode == "off":
            assert received[0].count(b"1") == 1
        else:
            assert not received
            assert downs[0].endswith(("bad record mac", "damaged on the network"))
            await until(lambda: one.up)
        await two.stop()
        server.close()
        await asyncio.gather(*relays)

    net.run(scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("sent", [b"", b"\x16\x03\x01"])
def test_stalled_connections__are_evicted_and_do_not_keep_a_peer_out(net, sent):
    async def scenario():
        one = await net.start("lock-1", knows=["lock-1"])
        open_before = open_sockets()
        port = net.specs["lock-1"].peer_port
        stalled = [
            await asyncio.open_connection("127.0.0.1", port) for _ in range(PEER_HANDSHAKES_MAX)
        ]
        for _, writer in stalled:
            writer.write(sent)
        two = await net.start("lock-2")
        await until(lambda: one.peer("lock-2"))
        with contextlib.suppress(ConnectionError):
            assert await stalled[0][0].read() == b""
        await two.stop()
        for _, writer in stalled:
            writer.close()
        await until(lambda: open_sockets() <= open_before and not one._unauthenticated)

    net.run(scenario)
