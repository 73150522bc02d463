"""A Flask and a FastAPI application that allow 40 requests per user."""

import os
import time

import dss.limits  # noqa: F401

URI, STRATEGY = f"dss:///{os.environ['SITE_NAME']}", os.environ["SITE_STRATEGY"]
LIMIT = "40/month"


def pid():
    time.sleep(0.02)  # so that the other workers get requests too
    return {"pid": os.getpid()}


def flask_app():
    from flask import Flask, request
    from flask_limiter import Limiter

    app = Flask(__name__)
    app.config.update(RATELIMIT_STORAGE_URI=URI, RATELIMIT_STRATEGY=STRATEGY)
    limiter = Limiter(lambda: request.args["user"], app=app, headers_enabled=True)
    assert limiter.storage.check()  # The workers inherit an open connection.
    app.get("/pid")(pid)

    @app.get("/")
    @limiter.limit(LIMIT)
    def index():
        return {}

    return app


def slowapi_app():
    from fastapi import FastAPI, Request, Response
    from slowapi import Limiter

    def user(request):
        return request.query_params["user"]

    app = FastAPI()
    limiter = Limiter(user, storage_uri=URI, strategy=STRATEGY, headers_enabled=True)
    app.get("/pid")(pid)

    @app.get("/")
    @limiter.limit(LIMIT)
    async def index(request: Request, response: Response):
        return {}

    return app
