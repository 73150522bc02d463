# The image of every node (lock, queue, cache): `dss node`, all settings from the environment.
# With the argument `serve`, it runs all three roles in one process instead.
# `make images` builds it, with the repository's root as the context.

FROM python:3.15-slim-bookworm AS build
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
WORKDIR /src
# Dependencies come first, so that a change of the code does not download them again. The build
# backend has its own environment, which stays out of the image. Only wheels are accepted, because
# building a source distribution would download tools that no lock file pins.
COPY docker/requirements/build.txt docker/requirements/node.txt ./
RUN python -m venv /opt/build \
 && /opt/build/bin/pip install --require-hashes --only-binary :all: -r build.txt \
 && python -m venv /opt/dss \
 && /opt/dss/bin/pip install --require-hashes --only-binary :all: -r node.txt
COPY pyproject.toml LICENSE ./
COPY nodes nodes
# The package's metadata names the README, whose text is not needed here. With --no-index, the
# installation fails if the locked packages do not satisfy pyproject.toml.
RUN touch README.md \
 && /opt/build/bin/pip wheel --no-index --no-build-isolation --no-deps --wheel-dir dist . \
 && /opt/dss/bin/pip install --no-index --find-links dist 'dss-sync[s3]' \
 && /opt/dss/bin/python -m compileall -q /opt/dss/lib

FROM python:3.15-slim-bookworm
# A fixed number, so that volumes keep their owner from one image to the next. Any other user
# that the runtime assigns is in group 0. The base image has no bytecode, so the import saves every
# health check from compiling the standard library's modules.
RUN mkdir -p /data && chown 10001:0 /data && chmod 775 /data \
 && python -c "import encodings.utf_8_sig, ssl"
COPY --from=build /opt/dss /opt/dss
COPY docker/healthcheck.py /opt/dss/healthcheck.py
ENV PATH=/opt/dss/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    BIND_HOST=0.0.0.0 \
    DATA_DIR=/data
USER 10001:10001
VOLUME /data
EXPOSE 8000 8001 9000
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=30s --start-period=600s --retries=6 \
    CMD ["python", "-I", "-S", "/opt/dss/healthcheck.py"]
ENTRYPOINT ["dss"]
CMD ["node"]
