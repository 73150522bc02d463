"""pretalx keeps its sessions, its login limit and its mail tasks on DSS."""

import re

import pytest
from app_lab import Browser

from helpers.processes.free_ports import free_port

pytestmark = pytest.mark.apps

REQUIREMENTS = ["pretalx[postgres]==2026.2.1", "gunicorn", "aiosmtpd"]
EMAIL, PASSWORD = "chair@conference.test", "green tea"
WITHOUT_ASSETS = """
from pretalx_dss import *

STORAGES["staticfiles"]["BACKEND"] = "django.contrib.staticfiles.storage.StaticFilesStorage"
VITE_IGNORE = True
"""
CREATE_USER = f"""
import django
django.setup()
from pretalx.common.models.settings import GlobalSettings
from pretalx.person.models import User

GlobalSettings().settings.update_check_enabled = False
user = User(email={EMAIL!r}, name="Chair", is_administrator=True)
user.set_password({PASSWORD!r})
user.save()
"""


def test_logins_and_mails__work_while_nodes_are_killed(lab):
    assert lab.settings_to_change("pretalx") == {
        "Celery's broker", "Celery's result backend", "Django's cache", "Django's sessions",
    }  # fmt: skip
    lab.save_from_manual("pretalx_dss.py")
    (lab.folder / "without_assets.py").write_text(WITHOUT_ASSETS)
    address, mail_port = f"127.0.0.1:{free_port()}", free_port()
    lab.env |= {
        "DJANGO_SETTINGS_MODULE": "without_assets",
        "PYTHONPATH": str(lab.folder),
        "PRETALX_CELERY_BROKER": "dss:///pretalx",
        "PRETALX_CELERY_BACKEND": "dss://",
        "PRETALX_SITE_URL": f"http://{address}",
        "PRETALX_DATA_DIR": str(lab.folder / "data"),
        "PRETALX_DB_TYPE": "postgresql",
        "PRETALX_DB_NAME": "postgres",
        "PRETALX_DB_USER": "postgres",
        "PRETALX_DB_HOST": lab.database["host"],
        "PRETALX_MAIL_HOST": "127.0.0.1",
        "PRETALX_MAIL_PORT": str(mail_port),
        "PRETALX_TRUSTED_PROXY_COUNT": "1",
    }
    mail = lab.start("python", "-u", "-m", "aiosmtpd", "-n", "-l", f"127.0.0.1:{mail_port}")
    lab.run("python", "-m", "pretalx", "migrate")
    lab.run("python", "-c", CREATE_USER)
    web = lab.start("gunicorn", "pretalx.wsgi", "-b", address, "-w", "2", "-t", "120", "--preload")
    worker = lab.start("celery", "-A", "pretalx.celery_app", "worker", "-l", "info", "-c", "1")
    lab.wait_until("the web server runs", lambda: "Booting worker" in lab.output(web))
    lab.wait_until("the worker is ready", lambda: " ready." in lab.output(worker))
    orga = f"http://{address}/orga"

    with Browser() as chair, Browser() as visitor:
        chair.submit(f"{orga}/login/", login_email=EMAIL, login_password=PASSWORD)
        assert EMAIL in chair.get(f"{orga}/me", timeout=120).text
        with lab.without(lab.busiest_queue_node(), lab.cluster.lock_leader(), "cache-1"):
            assert EMAIL in chair.get(f"{orga}/me", timeout=120).text
            visitor.submit(f"{orga}/reset/", login_email=EMAIL).raise_for_status()
            lab.wait_until("the mail arrives", lambda: f"To: {EMAIL}" in lab.output(mail))
            visitor.headers["X-Forwarded-For"] = "100.64.0.1"  # pretalx exempts private addresses.
            pages = [
                visitor.submit(f"{orga}/login/", login_email=EMAIL, login_password="wrong").text
                for _ in range(12)
            ]
            assert ["wait 5 minutes" in pages[end] for end in (0, -1)] == [False, True]

    assert lab.stats("pretalx/celery")["acked"] >= 1
    assert lab.query("select count(*) from django_session") == [(0,)]
    assert not re.search(r"DSS ignores|dss\.W0", "".join(map(lab.output, lab.logs)))
