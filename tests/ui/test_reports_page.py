"""The page of examples/reports follows, cancels and downloads a build."""

import pytest
from console_page import HTML, expect

from dss.testing import Cluster
from helpers.manual.reports_site import reports_site

pytestmark = pytest.mark.ui


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with (
        Cluster() as cluster,
        reports_site(tmp_path_factory.mktemp("reports"), cluster.endpoints) as site,
    ):
        site.run("alembic", "upgrade", "head")
        site.start_web()
        site.start_worker()
        yield site


@pytest.fixture
def page(browser, site):
    errors = []
    with browser.new_context() as context:
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(error))
        page.goto(site.url)
        yield page
    assert errors == []


def build_until_it_saves(page):
    page.get_by_role("button", name="Build").click()
    expect(page.get_by_role("progressbar")).to_have_js_property("value", 100)
    expect(page.get_by_role("status")).to_have_text("running")


@pytest.mark.smoke
def test_build__shows_its_progress_and_then_its_file(page, site):
    page.get_by_label("Title").fill(HTML)
    page.get_by_label("Region").select_option("north")
    with site.saves_blocked():
        build_until_it_saves(page)
        expect(page.get_by_role("heading", level=2)).to_have_text(HTML)
        expect(page.get_by_role("link", name="Download")).to_be_hidden()
    with page.expect_download() as download:
        page.get_by_role("link", name="Download").click()
    assert download.value.path().read_text().splitlines()[:2] == ["month,north", "1,6200"]


def test_running_build__can_be_cancelled(page, site):
    with site.saves_blocked():
        build_until_it_saves(page)
        page.get_by_role("button", name="Cancel").click()
        expect(page.get_by_role("status")).to_have_text("cancelled")
    expect(page.get_by_role("button", name="Cancel")).to_be_hidden()


def test_rejected_build__shows_the_reason(page):
    page.get_by_label("Year").fill("2024")
    page.get_by_role("button", name="Build").click()
    expect(page.get_by_role("alert")).to_have_text("a sale in west has no price in 2024-07")
    expect(page.get_by_role("status")).to_have_text("failed")
