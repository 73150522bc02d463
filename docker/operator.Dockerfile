# The operator's image: `python -m dss_operator`, all settings from the environment.
# `make images` builds it, with the repository's root as the context.

FROM python:3.15-slim-bookworm AS build
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
# Only the packages are carried over, so neither pip nor a venv's scripts come along.
WORKDIR /src
# Dependencies come first, so that a change of the code does not download them again. Only wheels are
# accepted, because building a source distribution would download tools that no lock file pins.
COPY docker/requirements/operator.txt ./
RUN pip install --require-hashes --only-binary :all: --target /opt/dss -r operator.txt \
 && rm -rf /opt/dss/bin
COPY nodes/dss/__init__.py nodes/dss/py.typed /opt/dss/dss/
COPY nodes/dss/base /opt/dss/dss/base
COPY nodes/dss/server/__init__.py /opt/dss/dss/server/
COPY nodes/dss/server/common /opt/dss/dss/server/common
COPY nodes/dss/server/pki /opt/dss/dss/server/pki
COPY nodes/dss/server/config /opt/dss/dss/server/config
COPY nodes/dss/deploy /opt/dss/dss/deploy
COPY nodes/dss/remediation /opt/dss/dss/remediation
COPY operator/dss_operator /opt/dss/dss_operator
COPY LICENSE /opt/dss/LICENSE
# The Kubernetes client's 1,500 modules of models and API groups go: the operator speaks in dicts
# over the client's connection alone (120 MB). Compiled here: the file system is read-only later.
RUN find /opt/dss/kubernetes -path '*client/models/*.py' ! -name __init__.py -delete \
 && find /opt/dss/kubernetes -path '*client/api/*.py' ! -name __init__.py -delete \
 && find /opt/dss -name __pycache__ -prune -exec rm -r {} + \
 && python -m compileall -q /opt/dss \
 && PYTHONPATH=/opt/dss python -c "import dss_operator.handlers, dss_operator.runtime; \
from kubernetes.aio import config; from kubernetes.aio.client import ApiClient, Configuration; \
ApiClient(Configuration())"

FROM python:3.15-slim-bookworm
COPY --from=build /opt/dss /opt/dss
ENV PYTHONPATH=/opt/dss \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1
USER 10001:10001
# 8080: /metrics, 8081: /healthz
EXPOSE 8080 8081
STOPSIGNAL SIGTERM
ENTRYPOINT ["python", "-m", "dss_operator"]
