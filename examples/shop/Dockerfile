# The shop's site and worker. The build context is the root of the checkout.
FROM python:3.15-slim-bookworm
ENV PATH=/opt/shop/bin:$PATH PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PYTHONUNBUFFERED=1
WORKDIR /app
COPY pyproject.toml LICENSE /dss/
COPY nodes /dss/nodes
RUN touch /dss/README.md \
 && python -m venv /opt/shop \
 && pip install '/dss[django,celery]' gunicorn
COPY examples/shop examples/shop
USER 10001
