"""`dss backup`, `dss restore` and the backup Job with temporary credentials, on a mock of AWS."""

import json
import os

import pytest
from aws_mock import ROLE, aws_mock
from backup_states import States

from dss.base.errors import EXIT_CONFIG, EXIT_FAILED, StorageFailed
from dss.cli.kube import job
from dss.cli.main import main as dss
from dss.server.backup.locations import open_location
from dss.server.backup.saved_queue import SavedQueue

URL = "s3://bucket/team"


class Cluster(States):
    cluster_id, has_queues, has_cache = "a", True, False


@pytest.fixture(autouse=True)
def aws(tmp_path, monkeypatch):
    monkeypatch.setattr("dss.cli.backup.commands.StateFetcher", lambda client, wait_s: Cluster())
    monkeypatch.setattr("dss.cli.backup.commands._lock_disks", lambda client: frozenset({"disk"}))
    monkeypatch.setattr(job, "RESULT", tmp_path / "result")
    with aws_mock(tmp_path, monkeypatch) as mock:
        yield mock


@pytest.mark.slow
@pytest.mark.smoke
def test_web_identity__backs_up_and_reads_back_with_one_exchange_each(aws, capsys):
    assert dss(["backup", "--to", URL, "--json"]) == 0
    made = json.loads(capsys.readouterr().out)["location"]
    assert dss(["restore", "--from", made, "--check"]) == 0
    assert "verified: queues 1, messages 3" in capsys.readouterr().out
    assert [each["RoleArn"] for each in aws.exchanges] == [ROLE, ROLE]


@pytest.mark.slow
@pytest.mark.smoke
def test_one_queue__is_read_from_s3_with_its_lease_ended(capsys):
    assert dss(["backup", "--to", URL, "--json"]) == 0
    folder = open_location(json.loads(capsys.readouterr().out)["location"], os.environ)
    items = [saved.item for saved in SavedQueue(folder, "q")]
    found = [(item.message.body, item.tries, item.delay_ms) for item in items]
    assert found == [(b"leased", 0, 0), (b"ready", 0, 0), (b"later", 0, 1_000)]


def test_credentials_about_to_expire__are_renewed_with_the_rotated_token(aws):
    aws.lifetime_s = 60
    location = open_location(URL, os.environ)
    location.write("early", b"1")
    aws.rotate_token("second-token")
    aws.lifetime_s = 3_600
    location.write("late", b"2")
    assert location.file_sizes() == {"early": 1, "late": 1}
    assert [each["WebIdentityToken"] for each in aws.exchanges].count("second-token") == 1


def test_renewal_is_refused__the_write_fails_with_the_cause_but_not_the_token(aws):
    aws.lifetime_s = 60
    location = open_location(URL, os.environ)
    aws.token = "another"
    with pytest.raises(StorageFailed, match=f"{ROLE}.*InvalidIdentityToken.*trust") as failed:
        location.write("late", b"2")
    assert "first-token" not in failed.value.message


def test_keys_with_a_session_token__take_precedence_over_the_web_identity(aws):
    keys = {"AWS_ACCESS_KEY_ID": "key-0", "AWS_SECRET_ACCESS_KEY": "secret"}
    open_location(URL, os.environ | keys | {"AWS_SESSION_TOKEN": "session-0"}).write("a", b"1")
    assert (aws.objects, aws.exchanges) == ({"team/a": b"1"}, [])


@pytest.mark.parametrize(
    ("unset", "words"),
    [
        (["AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"], "no credentials: set AWS_ACCESS_KEY_ID"),
        (["AWS_ROLE_ARN"], "set AWS_ROLE_ARN"),
        (["AWS_WEB_IDENTITY_TOKEN_FILE"], "set AWS_WEB_IDENTITY_TOKEN_FILE"),
    ],
)
def test_credentials_missing__the_error_names_the_variables(monkeypatch, capsys, unset, words):
    for name in unset:
        monkeypatch.delenv(name)
    assert job.main("--to", URL) == EXIT_CONFIG
    assert words in json.loads(capsys.readouterr().err)["message"]
    assert not job.RESULT.exists()


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("fault", "words"),
    [
        (lambda aws: aws.token_file.unlink(), "token: No such file"),
        (lambda aws: aws.token_file.write_text("\n"), "the file is empty"),
        (lambda aws: setattr(aws, "lifetime_s", -60), "check this machine's clock"),
        (lambda aws: setattr(aws, "sts_reply", (200, "<html/>")), "has no credentials"),
        (lambda aws: setattr(aws, "sts_reply", (200, "welcome")), "has no credentials"),
        (lambda aws: setattr(aws, "sts_reply", (503, "")), "AWS_ENDPOINT_URL_STS"),
    ],
)
def test_exchange_fails__one_line_with_the_cause(aws, capsys, fault, words):
    fault(aws)
    assert dss(["restore", "--from", f"{URL}/made", "--check"]) == EXIT_FAILED
    (line,) = capsys.readouterr().err.splitlines()
    assert words in line


@pytest.mark.slow
@pytest.mark.smoke
def test_deletion_is_denied__the_command_fails_but_the_job_succeeds_with_a_warning(aws, capsys):
    aws.denies_deletion = True
    assert job.main("--to", URL, "--keep", "1") == 0
    assert "retention_error" not in json.loads(job.RESULT.read_text())
    assert job.main("--to", URL, "--keep", "1") == 0
    result = json.loads(job.RESULT.read_text())
    assert "AccessDenied" in result["retention_error"]
    assert f"team/{result['name']}/manifest.json" in aws.objects
    capsys.readouterr()
    assert dss(["backup", "--to", URL, "--keep", "1", "--json"]) == EXIT_FAILED
    assert json.loads(capsys.readouterr().err)["code"] == "retention_failed"
