"""The console in a browser tab, with the steps that many tests share."""

import threading
from contextlib import contextmanager

TOKENS = {role: f"{role}-0123456789abcdef0123456789" for role in ("viewer", "client", "admin")}
SCOPED_TOKEN = "scoped-0123456789abcdef0123456789"
MANAGER_TOKEN = "manager-0123456789abcdef0123456789"
"""It may manage the queues of `team/`, and read the schedules, but neither send nor store."""
HTML = "<img src=x onerror=alert(1)>&amp;\"'#?%"


def expect(locator, message=None):
    from playwright import sync_api  # Other targets collect this without the ui extra.

    return sync_api.expect(locator, message)


@contextmanager
def running(worker):
    thread = threading.Thread(target=worker.run, kwargs={"signals": False})
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join()


class Console:
    def __init__(self, page, url):
        self.page = page
        self.url = url
        self._errors = []
        self._requested = []
        page.on("pageerror", lambda error: self._errors.append(error.stack))
        page.on("console", self._on_log)
        page.on("request", lambda request: self._requested.append(request.url))

    def _on_log(self, message):
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            self._errors.append(message.text)

    def open(self, route="", role="admin"):
        self.page.goto(f"{self.url}/ui/#/{route}")
        if role:
            self.sign_in(TOKENS[role])
        return self.page

    def sign_in(self, token):
        self.page.get_by_label("Token").fill(token)
        self.page.keyboard.press("Enter")

    def card(self, title):
        return self.page.get_by_role("region", name=title, exact=True)

    def button(self, name, within=None):
        return (within or self.page).get_by_role("button", name=name, exact=True)

    def confirm(self, name, within=None, text=None):
        """Click a button, type `text` into its dialog, and confirm."""
        self.button(name, within).click()
        dialog = self.page.get_by_role("dialog")
        if text is not None:
            dialog.get_by_role("textbox").fill(text)
        self.button(name, dialog).click()
        # A closed dialog loses its role before its text leaves the page, so wait for the element.
        self.page.locator("dialog").wait_for(state="detached")

    def submit(self, name, within=None):
        """Click a button and confirm. Return the dialog, which stays open to report a problem."""
        self.button(name, within).click()
        dialog = self.page.get_by_role("dialog")
        self.button(name, dialog).click()
        return dialog

    def row(self, text):
        return self.page.locator("tbody > tr:first-child", has_text=text)

    def check_widths(self, path):
        """Take screenshots at two widths. Neither the page nor a table may scroll sideways."""
        overflows = "all => all.filter((one) => one.scrollWidth > one.clientWidth).length"
        for width in (390, 1280):
            self.page.set_viewport_size({"width": width, "height": 800})
            has_dialog = self.page.locator("dialog").count()
            self.page.screenshot(path=f"{path}-{width}.png", full_page=not has_dialog)
            assert not self.page.locator("html, dialog, .task-table .scroll").evaluate_all(
                overflows
            )

    def check(self):
        """Check for script errors, CSP violations, tokens in URLs and HTML from user text."""
        assert self._errors == []
        assert self.page.locator("img[src=x]").count() == 0
        for url in self._requested:
            assert url.startswith(self.url)
            assert not any(token in url for token in TOKENS.values())
