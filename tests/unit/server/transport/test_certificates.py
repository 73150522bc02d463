"""A node's certificate files: what is accepted, and what each mistake is reported as."""

import base64
import codecs
import logging
import os
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.serialization import pkcs12
from cryptography.x509.oid import ExtendedKeyUsageOID

from dss.base.errors import ConfigProblem
from dss.local.certificates import CertificateDirectory
from dss.server.config.nodes import NodeSpec
from dss.server.pki import authority
from dss.server.pki.names import identity_problem
from dss.server.transport.tls import Tls
from helpers.inputs.tls_files import subject, tls_config

ME = NodeSpec("lock-1", "127.0.0.1", 1, 2)
NOW = datetime.now(UTC)
PEM, DER = serialization.Encoding.PEM, serialization.Encoding.DER
REQUEST = b"-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n"


class Files:
    def __init__(self, path):
        self.directory = CertificateDirectory(path)
        self.directory.issue([subject("lock-1"), subject("cache-1")])
        self.config = tls_config(self.directory, ME)
        self.own = path / "lock-1"
        self.ca = authority.authority_in(*(self.read(f"../ca.{end}") for end in ("crt", "key")))

    def read(self, name):
        return (self.own / name).read_bytes()

    def write(self, name, data):
        (self.own / name).write_bytes(data)

    def reissue(self, who=None, now=NOW, ca=None):
        pair = authority.issue(ca or self.ca, who or subject("lock-1"), now)
        self.write("tls.crt", pair.certificate)
        self.write("tls.key", pair.key)

    def only_for_servers(self):
        old = x509.load_pem_x509_certificate(self.read("tls.crt"))
        builder = x509.CertificateBuilder(
            old.issuer, old.subject, old.public_key(), 1, datetime(2020, 1, 1), datetime(2099, 1, 1)
        ).add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), False)
        key = serialization.load_pem_private_key(self.ca.key, None)
        self.write("tls.crt", builder.sign(key, hashes.SHA256()).public_bytes(PEM))

    def through_intermediate(self, *extensions, year=2099, file="tls.crt", is_ca=True):
        """Sign the node's certificate with an intermediate CA, and append that CA to `file`."""
        old = x509.load_pem_x509_certificate(self.read("tls.crt"))
        name, start = x509.Name.from_rfc4514_string("CN=middle"), datetime(2020, 1, 1)
        key, root_key = (
            serialization.load_pem_private_key(pem, None)
            for pem in (self.read("../cache-1/tls.key"), self.ca.key)
        )
        middle = x509.CertificateBuilder(
            old.issuer, name, key.public_key(), 1, start, datetime(year, 1, 1)
        )
        for extension in (x509.BasicConstraints(is_ca, None), *extensions):
            middle = middle.add_extension(extension, False)
        names = old.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        leaf = x509.CertificateBuilder(
            name, old.subject, old.public_key(), 2, start, datetime(2099, 1, 1), [names]
        )
        self.write("tls.crt", leaf.sign(key, hashes.SHA256()).public_bytes(PEM))
        self.write(file, self.read(file) + middle.sign(root_key, hashes.SHA256()).public_bytes(PEM))

    def as_pkcs12(self, name):
        key = serialization.load_pem_private_key(self.read("tls.key"), None)
        own = x509.load_pem_x509_certificate(self.read("tls.crt"))
        plain = serialization.NoEncryption()
        self.write(name, pkcs12.serialize_key_and_certificates(None, key, own, None, plain))

    def encrypt_key(self):
        key = serialization.load_pem_private_key(self.read("tls.key"), None)
        password = serialization.BestAvailableEncryption(b"password")
        self.write("tls.key", key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, password))

    def as_der(self, name):
        self.write(name, x509.load_pem_x509_certificate(self.read(name)).public_bytes(DER))


@pytest.fixture
def files(tmp_path):
    return Files(tmp_path)


MISTAKES = {
    "missing": (lambda f: (f.own / "tls.key").unlink(), "tls.key cannot be read: No such file"),
    "empty": (lambda f: f.write("tls.crt", b""), "tls.crt has no PEM certificate"),
    "half written": (lambda f: f.write("ca.crt", f.read("ca.crt")[:200]), "ca.crt has a damaged"),
    "half a key": (lambda f: f.write("tls.key", f.read("tls.key")[:90]), "tls.key has a damaged"),
    "swapped": (lambda f: f.write("tls.key", f.read("tls.crt")), "tls.key has no PEM private key"),
    "DER": (lambda f: f.as_der("ca.crt"), "ca.crt has no PEM certificate.*convert DER"),
    "request": (lambda f: f.write("tls.crt", REQUEST), "tls.crt has no PEM.*signing request"),
    "copied from a Secret": (
        lambda f: f.write("ca.crt", base64.b64encode(f.read("ca.crt"))),
        "ca.crt is encoded once more",
    ),
    "UTF-16": (
        lambda f: f.write("tls.crt", f.read("tls.crt").decode().encode("utf-16")),
        "tls.crt is UTF-16",
    ),
    "huge": (lambda f: f.write("ca.crt", b"x" * 2**21), "ca.crt has more than"),
    "password": (Files.encrypt_key, "tls.key is protected by a password"),
    "another key": (
        lambda f: f.write("tls.key", f.read("../cache-1/tls.key")),
        "tls.key is not the key of",
    ),
    "expired": (lambda f: f.reissue(now=NOW - timedelta(days=400)), "tls.crt expired on"),
    "future": (lambda f: f.reissue(now=NOW + timedelta(days=1)), "tls.crt is not valid until"),
    "no clientAuth": (Files.only_for_servers, "tls.crt lacks the extended key usage clientAuth"),
    "PKCS#12": (lambda f: f.as_pkcs12("tls.crt"), "tls.crt is a PKCS#12 file.*openssl pkcs12"),
    "PKCS#12 key": (lambda f: f.as_pkcs12("tls.key"), "tls.key is a PKCS#12 file"),
    "expired intermediate": (
        lambda f: f.through_intermediate(year=2021),
        "'CN=middle' in TLS_CERT_FILE.*, which expired on 2021",
    ),
    "expired CA in the bundle": (
        lambda f: f.through_intermediate(year=2021, file="ca.crt"),
        "'CN=middle' in TLS_CA_FILE.*, which expired on 2021",
    ),
    "intermediate without clientAuth": (
        lambda f: f.through_intermediate(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])),
        "'CN=middle' in TLS_CERT_FILE.*, which lacks the extended key usage clientAuth",
    ),
    "intermediate is no CA": (
        lambda f: f.through_intermediate(is_ca=False),
        "Check the extensions.*CN=middle",
    ),
    "another host": (
        lambda f: f.reissue(subject("lock-1", "db.example")),
        "tls.crt names db.example, but not the host 127.0.0.1",
    ),
    "another role": (lambda f: f.reissue(subject("cache-1")), "tls.crt is for cache nodes"),
    "CA renewed, but not the leaf": (
        lambda f: f.write("ca.crt", authority.create_authority(NOW).certificate),
        "tls.crt does not verify against TLS_CA_FILE: .*ca.crt.*DSS CA",
    ),
}


@pytest.mark.parametrize(("spoil", "message"), MISTAKES.values(), ids=MISTAKES)
def test_invalid_files__stop_a_start_and_leave_a_running_node_as_it_is(
    files, spoil, message, caplog
):
    running = Tls(files.config)
    before = running.certificates
    spoil(files)
    with pytest.raises(ConfigProblem, match=message) as raised:
        Tls(files.config)
    assert "\n" not in raised.value.message
    running.reload()
    running.reload()
    assert (running.certificates, running.problem) == (before, raised.value.message)
    assert [record.levelno for record in caplog.records] == [logging.ERROR]

    files.write("ca.crt", files.ca.certificate)
    files.reissue()
    running.reload()
    assert running.certificates.sha256 != before.sha256
    assert not running.problem


@pytest.mark.parametrize(
    "resave",
    [
        lambda data: codecs.BOM_UTF8 + data.replace(b"\n", b"\r\n"),
        lambda data: "# Zertifikat für lock-1\n".encode() + data + b"\n\n",
        bytes.rstrip,
        lambda data: REQUEST + data,
    ],
)
def test_files_as_editors_save_them__are_accepted(files, resave):
    expected = Tls(files.config).certificates.sha256
    for name in ("tls.crt", "tls.key", "ca.crt"):
        files.write(name, resave(files.read(name)))
    assert Tls(files.config).certificates.sha256 == expected


@pytest.mark.skipif(
    not hasattr(os, "memfd_create"), reason="not applicable: OpenSSL reads the files themselves"
)
@pytest.mark.parametrize(
    "paste",
    [
        pytest.param(lambda data: data.replace(b"\n", b"\n    "), id="indented in YAML"),
        pytest.param(lambda data: data.replace(b"\n", b" "), id="unquoted echo"),
        pytest.param(lambda data: data.replace(b"\n", b"\n\n"), id="blank lines"),
        pytest.param(lambda data: data.replace(b"-\n-", b"--"), id="cat without a final newline"),
    ],
)
def test_files_as_people_paste_them__are_accepted(files, paste):
    expected = Tls(files.config).certificates.sha256
    files.write("tls.crt", files.read("tls.crt") + files.ca.certificate)
    for name in ("tls.crt", "tls.key", "ca.crt"):
        files.write(name, paste(files.read(name)))
    assert Tls(files.config).certificates.sha256 == expected


def test_directory_link_is_swapped__the_new_files_are_loaded(files, tmp_path):
    """Kubernetes updates a mounted Secret in this way."""
    files.own.rename(tmp_path / "first")
    files.own.symlink_to("first")
    tls = Tls(files.config)
    before = tls.certificates
    files.directory.issue([subject("lock-2")])
    files.own.unlink()
    files.own.symlink_to("lock-2")
    tls.reload()
    assert tls.certificates.sha256 != before.sha256


def test_ca_expiry__is_that_of_the_issuing_ca(files):
    unrelated = authority.create_authority(NOW, timedelta(days=1))
    files.write("ca.crt", unrelated.certificate + files.ca.certificate)
    expected_s = authority.expiry(files.ca.certificate).timestamp()
    assert Tls(files.config).certificates.ca_expires_ms == expected_s * 1_000


@pytest.mark.parametrize(
    ("name", "host", "matches"),
    [
        (("DNS", "*.demo-lock.ns.svc"), "demo-lock-0.demo-lock.ns.svc", True),
        (("DNS", "*.demo-cache.ns.svc"), "demo-lock-0.demo-lock.ns.svc", False),
        (("DNS", "*.ns.svc"), "demo-lock-0.demo-lock.ns.svc", False),
        (("DNS", "Lock-1"), "lock-1", True),
        (("DNS", "*.0.0.1"), "127.0.0.1", False),
        (("IP Address", "0:0:0:0:0:0:0:1"), "::1", True),
        (("IP Address", "127.0.0.1"), "lock-1", False),
        (("DNS", "lock-4"), None, False),
        (("URI", "urn:dss:role:lock"), None, True),
        (("URI", "urn:dss:role:lock"), "lock-1", False),
    ],
)
def test_names__are_compared_with_the_members_host(name, host, matches):
    assert (identity_problem([name], host, "lock") == "") == matches


def test_address_as_a_dns_name__error_names_the_right_type():
    assert "IP:127.0.0.1" in identity_problem([("DNS", "127.0.0.1")], "127.0.0.1", "lock")


@pytest.mark.parametrize("host", ["lock.localhost", "lock_1.dss.example"])
def test_wildcard_that_openssl_rejects__error_blames_the_name(files, host):
    files.reissue(subject("lock-1", f"*.{host.partition('.')[2]}"))
    with pytest.raises(ConfigProblem, match=f"no name that OpenSSL accepts for {host}"):
        Tls(tls_config(files.directory, NodeSpec("lock-1", host, 1, 2)))
