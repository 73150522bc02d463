"""A directory with a CA and the certificates that it has issued, for `dss certs` and `dss up`.

    ca.crt         the bundle of trusted CAs, for clients
    ca.key         the key of the newest CA, which no node needs
    NAME/tls.crt   one node's certificate, with tls.key and a copy of ca.crt

Each file is replaced atomically, because running nodes reload them.
"""

import contextlib
import os
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path

from dss.base.errors import ConfigProblem
from dss.base.trust import read_pem
from dss.server.pki import authority
from dss.server.pki.authority import KeyPair, Subject


class CertificateDirectory:
    """Creates and renews the files in `path`. Its methods raise ConfigProblem or OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.bundle = path / "ca.crt"
        self._key = path / "ca.key"

    def variables(self, name: str) -> dict[str, str]:
        """Return the settings that point the node `name` to its files."""
        files = {"CERT": "tls.crt", "KEY": "tls.key", "CA": "ca.crt"}
        directory = self.path.absolute() / name
        return {f"TLS_{kind}_FILE": str(directory / file) for kind, file in files.items()}

    def issue(
        self, subjects: Iterable[Subject], *, force: bool = False, mounted: bool = False
    ) -> dict[str, str]:
        """Issue each certificate that is missing or outdated, and create the CA if there is none.

        Args:
            force: replace the certificates that are still good too.
            mounted: make the nodes' keys readable by any user, because containers mount them. Only
                the directory's owner can reach them on this machine.

        Returns:
            For each subject's name, why its certificate was issued, or "" if it was kept.
        """
        if not self.bundle.exists() and not self._key.exists():
            self.add_authority()
        if mounted:
            self.path.chmod(0o700)
        issuer, now = self._authority(), datetime.now(UTC)
        if authority.expiry(issuer.certificate) < now:
            raise ConfigProblem(
                f"the CA has expired. Create one with: dss certs add-ca {self.path}"
            )
        reasons = {}
        for subject in subjects:
            directory = self.path / subject.name
            directory.mkdir(exist_ok=True)
            directory.chmod(0o755 if mounted else 0o700)
            old = KeyPair(
                _read_or_empty(directory / "tls.crt"), _read_or_empty(directory / "tls.key")
            )
            reason = authority.renewal_reason(old, issuer.certificate, subject, now)
            reasons[subject.name] = reason = reason or ("--force was given" if force else "")
            pair = authority.issue(issuer, subject, now) if reason else old
            _write(directory / "ca.crt", self.bundle.read_bytes(), 0o644)
            _write(directory / "tls.key", pair.key, 0o644 if mounted else 0o600)
            _write(directory / "tls.crt", pair.certificate, 0o644)
        return reasons

    def dropped_hosts(self, subject: Subject) -> list[str]:
        """Return the hosts that the subject's current certificate names, but a new one won't."""
        return authority.dropped_hosts(
            _read_or_empty(self.path / subject.name / "tls.crt"), subject
        )

    def add_authority(self) -> None:
        """Create a CA that issues all further certificates, and add it to every bundle."""
        if self._key.exists() and not self._has_own_key():
            raise ConfigProblem(
                f"{self._key} would be overwritten, but is not the key of a CA that dss created. "
                "Move it to another directory first."
            )
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        new = authority.create_authority(datetime.now(UTC))
        self._write_bundles(new.certificate + _read_or_empty(self.bundle).lstrip(b"\xef\xbb\xbf"))
        _write(self._key, new.key, 0o600)

    def remove_old_authorities(self) -> None:
        """Remove every CA except the newest from the bundles."""
        newest = self._authority().certificate
        outdated = [
            directory.name
            for directory in self._node_directories()
            if not authority.is_issued_by(_read_or_empty(directory / "tls.crt"), newest)
        ]
        if outdated:
            raise ConfigProblem(
                f"an old CA issued the certificates of {', '.join(outdated)}. Run dss certs issue "
                "first, and delete the directories of removed nodes."
            )
        self._write_bundles(newest)

    def _authority(self) -> KeyPair:
        bundle, key = read_pem("CA", str(self.bundle)), read_pem("CA", str(self._key))
        try:
            return authority.authority_in(bundle, key)
        except ValueError:
            raise ConfigProblem(
                f"{self._key} is not the unencrypted ECDSA key of a CA in {self.bundle}. Restore "
                f"both files, or create a CA with: dss certs add-ca {self.path}"
            ) from None

    def _has_own_key(self) -> bool:
        with contextlib.suppress(ConfigProblem):
            return authority.is_own_authority(self._authority().certificate)
        return False

    def _node_directories(self) -> list[Path]:
        return sorted(certificate.parent for certificate in self.path.glob("*/tls.crt"))

    def _write_bundles(self, bundle: bytes) -> None:
        for directory in (self.path, *self._node_directories()):
            _write(directory / "ca.crt", bundle, 0o644)


def _read_or_empty(path: Path) -> bytes:
    return read_pem("certificates", str(path)) if path.exists() else b""


def _write(path: Path, data: bytes, mode: int) -> None:
    temporary = path.with_name(f".{path.name}.new")
    temporary.unlink(missing_ok=True)
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    temporary.chmod(mode)  # the umask may have removed bits
    temporary.replace(path)
