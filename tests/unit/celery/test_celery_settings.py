"""Celery's URLs and options select the cluster, and cannot reveal the token."""

import pickle
import subprocess
import sys
from datetime import timedelta

import pytest
from celery import Celery
from celery.exceptions import ImproperlyConfigured

import dss.celery  # noqa: F401 - registers dss://
from dss.celery.settings import Cluster, app_cluster, broker_cluster


def cluster_of(broker, backend=None, **settings):
    app = Celery(broker=broker, set_as_current=False)
    app.conf.update(settings)
    return app_cluster(app, backend)


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("dss://", Cluster()),
        ("dss:///shop/eu", Cluster(prefix="shop/eu/")),
        ("dss://:s%2Fe@a:1/0", Cluster(("http://a:1",), "s/e", prefix="0/")),
        ("dss://[::1]:1?ssl=false", Cluster(("http://[::1]:1",))),
        ("dss://a:1;dss://:t@b:2?ssl=true", Cluster(("https://a:1", "https://b:2"), "t")),
        ("dss://a:1?ssl_ca_certs=/ca.crt", Cluster(("https://a:1",), ca_file="/ca.crt")),
    ],
)
def test_url__means_the_same_for_the_broker_and_the_backend(url, expected):
    assert cluster_of(url) == expected
    assert cluster_of("memory://", url) == expected


def test_bare_backend_url__inherits_the_brokers_settings():
    found = cluster_of(
        "dss://a:1/shop", "dss://", broker_password="t", broker_use_ssl={"ca_certs": "/ca.crt"},
        broker_transport_options={"global_keyprefix": "eu-"},
    )  # fmt: skip
    assert found == Cluster(("https://a:1",), "t", "/ca.crt", "shop/eu-")


@pytest.mark.parametrize(
    ("broker", "backend", "settings", "message"),
    [
        ("dss://SECRET@a:1", None, {}, "has a user name"),
        ("dss://", "dss://SECRET@a:1", {}, "has a user name"),
        ("dss://", "dss://a:SECRET", {}, "has the form"),
        ("dss://", "dss://a:1?token=SECRET", {}, "has the form"),
        ("dss://", None, {"broker_transport_options": {"token": "SECRET"}}, "broker_password"),
        ("dss://a", None, {}, "both a host and a port"),
        ("dss://a:1/x/../y", None, {}, "segment"),
        ("dss://a:1", None, {"broker_use_ssl": {"certfile": "c"}}, "option certfile"),
        ("dss://", None, {"broker_use_ssl": True}, "TLS is required"),
    ],
)
def test_bad_settings__are_refused_without_quoting_the_token(
    broker, backend, settings, message, monkeypatch
):
    monkeypatch.setenv("DSS_ENDPOINTS", "http://a:1")
    with pytest.raises(ImproperlyConfigured, match=message) as raised:
        cluster_of(broker, backend, **settings)
    assert "SECRET" not in str(raised.value)
    assert raised.value.__context__ is None


def test_printed_urls__mask_the_token():
    url = "dss://:SECRET@a:1;dss://:SECRET@b:2"
    app = Celery(broker=url, backend=url, set_as_current=False)
    app.conf.update(broker_read_url=url, broker_write_url=url)
    for text in (app.connection().as_uri(), app.backend.as_uri(), app.bugreport()):
        assert "a:1" in text
        assert "SECRET" not in text


def test_token_of_a_later_url__is_kept_only_as_the_password():
    app = Celery(broker="dss://a:1;dss://user:SECRET@b:2/shop", set_as_current=False)
    connection = app.connection()
    assert [name for name, value in connection.info().items() if "SECRET" in str(value)] == [
        "password"
    ]
    expected = Cluster(("http://a:1", "http://b:2"), "SECRET", prefix="shop/")
    assert broker_cluster(connection.clone()) == expected


@pytest.mark.parametrize(("prefix", "key"), [("a", "a_task/1"), ("a:", "a:task/1"), ("", "task/1")])
def test_result_key__is_the_same_on_all_celery_versions(prefix, key):
    app = Celery(broker="dss://", backend="dss://", set_as_current=False)
    app.conf.result_backend_transport_options = {"global_keyprefix": prefix}
    assert app.backend.get_key_for_task("1") == key


@pytest.mark.parametrize(("setting", "seconds"), [(None, 60), (0, 0), (timedelta(days=9), 777_600)])
def test_chord_expiry__defaults_to_that_of_results(setting, seconds):
    app = Celery(broker="dss://", backend="dss://", set_as_current=False)
    app.conf.update(result_expires=60, result_chord_expires=setting)
    assert app.backend.chord_expires == seconds


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("module", [b"dss.celery", b"dss.client.celery.backend"])
def test_pickled_result__loads_with_the_module_name_of_any_release(module):
    app = Celery(broker="dss://a:1", backend="dss://b:2")
    data = pickle.dumps(app.AsyncResult("7"), protocol=0)
    assert b"cdss.celery\nBackend\n" in data
    program = (
        "import pickle, sys, dss.celery; print(pickle.loads(sys.stdin.buffer.read()).backend.url)"
    )
    data = data.replace(b"cdss.celery\n", b"c" + module + b"\n")
    assert subprocess.check_output([sys.executable, "-c", program], input=data) == b"dss://b:2\n"


def test_without_celery__the_module_imports_and_names_the_missing_package():
    code = "import sys; sys.modules.update(celery=None, kombu=None); from dss.celery import Backend"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert "Backend needs Celery" in done.stderr


def test_import_of_the_transport__prints_nothing_at_exit():
    program = "from dss.celery import Transport"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
