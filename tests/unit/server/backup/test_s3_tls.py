"""Backups on a real S3 server whose certificate comes from a private CA."""

import re

import pytest
from backup_states import States

from dss.base.errors import ConfigProblem, StorageFailed
from dss.server.backup.archive import create_backup, verify
from dss.server.backup.locations import open_location
from helpers.processes.openssl_ca import OpensslCa
from helpers.processes.s3_server import BUCKET, KEY, SECRET, s3_server

URL = f"s3://{BUCKET}/team"


@pytest.mark.slow
def test_private_ca__is_trusted_only_through_aws_ca_bundle(tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    monkeypatch.setenv("no_proxy", "127.0.0.1,localhost")
    ca, other_ca = OpensslCa(tmp_path / "ca"), OpensslCa(tmp_path / "other")
    with s3_server(tmp_path, ca) as s3:
        location = open_location(URL, s3)
        made = create_backup(location, "a", States())
        assert verify(location.child(made.name)) == made
        for wrong in (
            {"AWS_CA_BUNDLE": ""},
            {"AWS_CA_BUNDLE": str(other_ca.bundle)},
            {"AWS_ENDPOINT_URL": s3["AWS_ENDPOINT_URL"].replace("127.0.0.1", "localhost")},
        ):
            with pytest.raises(StorageFailed, match=r"SSL validation failed.*AWS_CA_BUNDLE"):
                open_location(URL, s3 | wrong).list_folders()


@pytest.mark.parametrize(
    ("content", "problem"),
    [(None, "No such file or directory"), ("", "expected PEM"), ("text", "expected PEM")],
)
def test_unusable_ca_bundle__the_error_names_the_file(tmp_path, content, problem):
    bundle = tmp_path / "ca.crt"
    if content is not None:
        bundle.write_text(content)
    keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
    with pytest.raises(ConfigProblem, match=re.escape(f"AWS_CA_BUNDLE {bundle}: {problem}")):
        open_location(URL, keys | {"AWS_CA_BUNDLE": str(bundle)})
