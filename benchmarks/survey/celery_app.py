"""The Celery application of the survey. A worker finds its servers in CELERY_* variables."""

from celery import Celery

import dss.celery  # noqa: F401 (registers the dss:// scheme)


def new_app(url: str | None = None) -> Celery:
    app = Celery("survey", broker=url, backend=url, set_as_current=False)

    @app.task(name="length", shared=False)
    def length(value: str | list[int]) -> int:
        return len(value)

    return app


app = new_app()
