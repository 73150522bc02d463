"""FlaskBB keeps its cache, its login limit and its mail tasks on DSS."""

import pytest
from app_lab import Browser

from helpers.processes.free_ports import free_port

pytestmark = pytest.mark.apps

REQUIREMENTS = ["flaskbb==3.0.1", "gunicorn", "aiosmtpd"]
EMAIL = "admin@example.org"
SITE = """
SERVER_NAME = "{address}"
SECRET_KEY = WTF_CSRF_SECRET_KEY = "the secret key of this test forum"
SQLALCHEMY_DATABASE_URI = "sqlite:///{folder}/forum.sqlite"
WHOOSHEE_DIR = "{folder}/index"
MAIL_SERVER, MAIL_PORT = "127.0.0.1", {mail_port}
USE_DEFAULT_LOGGING = False
CACHE_DEFAULT_TIMEOUT = 3600
"""
RENAME = """
from flaskbb import create_app
from flaskbb.settings import flaskbb_config

with create_app("flaskbb.cfg").app_context():
    flaskbb_config["PROJECT_TITLE"] = "Tea room"
"""


def test_the_forum__works_while_nodes_are_killed(lab):
    old = 'CACHE_TYPE = "RedisCache"\nRATELIMIT_STORAGE_URL = "redis://localhost"'
    (lab.folder / "old.cfg").write_text(old)
    assert lab.settings_to_change("flaskbb", "old.cfg") == {
        "Celery's broker", "Celery's result backend", "Flask-Caching", "The rate limiter's storage",
    }  # fmt: skip
    lab.save_from_manual("flaskbb.cfg")
    address, mail_port, config = f"127.0.0.1:{free_port()}", free_port(), lab.folder / "flaskbb.cfg"
    with config.open("a") as file:
        file.write(SITE.format(address=address, folder=lab.folder, mail_port=mail_port))
    flaskbb, url = ("flaskbb", "--config", config), f"http://{address}"
    mail = lab.start("python", "-u", "-m", "aiosmtpd", "-n", "-l", f"127.0.0.1:{mail_port}")
    lab.run(*flaskbb, "install", "-f", "-u", "admin", "-e", EMAIL, "-p", "green tea")
    app = f"flaskbb:create_app('{config}')"
    web = lab.start("gunicorn", app, "-b", address, "-w", "2", "-t", "120", "--preload")
    lab.wait_until("the web server runs", lambda: "Booting worker" in lab.output(web))
    # The first process registers FlaskBB's plugins, which fails if two start together.
    worker = lab.start(*flaskbb, "celery", "worker", "-l", "info", "-c", "1")

    with Browser() as browser:

        def reset_password(count):
            browser.submit(f"{url}/auth/reset-password", email=EMAIL).raise_for_status()
            lab.wait_until(
                "a mail arrives", lambda: lab.output(mail).count(f"To: {EMAIL}") >= count
            )

        reset_password(1)
        assert "settings" in lab.run("dss", "cache", "list", "flask:flaskbb:")
        with lab.without(lab.busiest_queue_node(), lab.cluster.lock_leader(), "cache-1"):
            reset_password(2)
            lab.run("python", "-c", RENAME)
            assert all("Tea room" in browser.get(url, timeout=120).text for _ in range(4))
            # The limit of 20 holds across both web processes.
            codes = [browser.get(f"{url}/auth/login", timeout=120).status_code for _ in range(21)]
            assert (codes[0], codes[-1]) == (200, 429)

    assert lab.stats("flaskbb/celery")["acked"] == 2
    assert "DSS ignores" not in lab.output(worker)
