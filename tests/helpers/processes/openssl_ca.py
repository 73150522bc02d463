"""A private CA from the openssl command, for certificates that DSS did not issue."""

import shutil
import subprocess
from pathlib import Path

import pytest

_LIFETIME = ("-days", "90")
"""Long enough that `dss status` does not report the expiry as a problem."""


class OpensslCa:
    """A new CA in `folder`. `bundle` is the path of its certificate."""

    def __init__(self, folder: Path) -> None:
        if shutil.which("openssl") is None:
            pytest.skip("openssl is not installed (apt-get install openssl)")
        folder.mkdir()
        self._folder = folder
        self._openssl(
            "req", "-x509", *self._new_key("ca"), *_LIFETIME, "-out", "ca.crt",
            "-addext", "keyUsage=critical,keyCertSign",
        )  # fmt: skip
        self.bundle = folder / "ca.crt"

    def issue(self, name: str, alt_name: str, authority_id: str = "keyid") -> tuple[Path, Path]:
        """Return the paths of a new certificate and its key. `alt_name` is like `DNS:host`."""
        extensions = f"subjectAltName={alt_name}\nauthorityKeyIdentifier={authority_id}\n"
        (self._folder / f"{name}.ext").write_text(extensions)
        self._openssl("req", *self._new_key(name), "-out", f"{name}.csr")
        self._openssl(
            "x509", "-req", "-in", f"{name}.csr", "-CA", "ca.crt", "-CAkey", "ca.key", *_LIFETIME,
            "-CAcreateserial", "-extfile", f"{name}.ext", "-out", f"{name}.crt",
        )  # fmt: skip
        return self._folder / f"{name}.crt", self._folder / f"{name}.key"

    def _new_key(self, name: str) -> list[str]:
        """Create a key, and return the options with which `openssl req` uses it."""
        self._openssl("ecparam", "-genkey", "-noout", "-name", "prime256v1", "-out", f"{name}.key")
        return ["-new", "-key", f"{name}.key", "-subj", f"/CN={name}"]

    def _openssl(self, *arguments: str) -> None:
        subprocess.run(["openssl", *arguments], cwd=self._folder, check=True, capture_output=True)
