"""Render docker/docker-compose.yml (the nodes, Redis, Prometheus and Grafana) and its TLS override.

The files are built from text templates, so that they can use YAML anchors and comments.

Required settings do not use `${NAME:?message}`, because that also fails `ps`, `logs` and `down`.
Nor is a check inside the containers enough: `up -d` would replace the running ones and report
success. Instead, each service extends a template of GUARD_FILE, which explains the mechanism.
"""

from typing import Final

from dss.deploy.model import (
    GRAFANA_PORT,
    HTTP_PORT,
    PROMETHEUS_PORT,
    REDIS_PORT,
    DSSCluster,
    Member,
    ensure_valid,
)
from dss.deploy.monitoring.render_prometheus import ALERTMANAGERS_FILE, COMPOSE_TOKEN_FILE, HEADER
from dss.server.config.metrics_token import METRICS_TOKEN_SUFFIX
from dss.server.config.variables import BY_NAME, PEER_LISTS, QUEUE_MIB, VARIABLES

GUARD_FILE: Final = "settings-guard.yml"

_NODE_REQUIRES: Final = ("REDIS_PASSWORD", "CLUSTER_SECRET", *PEER_LISTS)

_GUARD: Final = """\
# Each service of docker-compose.yml extends `settings-present` if its required variables have
# values, and `settings` otherwise. The latter mounts an external volume that cannot exist, and
# whose name is the error message. `up` looks for the volume before it changes any container,
# while `ps`, `logs` and `down` ignore it.
services:
  settings-present: {}
  settings:
    pull_policy: never # Report the error without downloading images first.
    volumes: ["missing-settings:/missing-settings"]
"""

_GUARD_VOLUME: Final = f"""\
  # Used only if a required variable has no value: see {GUARD_FILE}.
  missing-settings:
    external: true
    name: >-
      DSS settings are missing. Pass --env-file .env (if you have no .env, copy .env.example).
      Required: {", ".join(_NODE_REQUIRES)}
"""

_NODE: Final = """\
x-hardened: &hardened
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {{max-size: 10m, max-file: "3"}}

x-node: &node
  <<: *hardened
  extends: {guard}
  image: {image}
  user: "10001:10001"
  tmpfs: ["/tmp:size=16m,mode=1777"]
  networks: [front, internal]
  # on-failure would not restart the nodes after a reboot. A node with invalid settings logs the
  # problem and exits with 78, and Docker restarts it with exponential backoff.
  restart: unless-stopped
  stop_grace_period: 15s
  mem_limit: 512m
  cpus: 1.0
  pids_limit: 128
  healthcheck:
    test: [CMD, python, -I, -S, /opt/dss/healthcheck.py, "{port}"]
    interval: 5s
    # The check ends by itself if the node does not respond. With a short
    # timeout, Docker would start new checks on a starved machine before the old ones have exited.
    timeout: 30s
    retries: 6
    # Restoring or loading a large backlog can take minutes. The first success ends this period.
    start_period: 600s

x-node-environment: &node-environment
  DATA_DIR: /data
  BIND_HOST: 0.0.0.0
  # The ports are published on 127.0.0.1 only. Set AUTH_TOKENS before you publish them elsewhere.
  NO_AUTH: "1"
{environment}
"""

_MEMBER: Final = """\
  {id}:
    <<: *node{build}
    environment:
      <<: *node-environment
      NODE_ID: {id}
      NODE_ROLE: {role}{memory}
    ports: ["127.0.0.1:{published}:{port}"]
    volumes: ["{id}-data:/data"]{extra}
"""

_BUILD: Final = """
    # The other nodes use the image built here.
    build:
      context: ..
      dockerfile: docker/node.Dockerfile"""

_SUPPORT: Final = """\
  redis:
    <<: *hardened
    extends: {redis_guard}
    image: {redis}
    user: "999:999"
    # Pass the password in a file, because other processes can read command-line arguments.
    command:
      - sh
      - -ec
      - |
        umask 077
        printf 'requirepass %s\\n' "$$REDIS_PASSWORD" > /tmp/auth.conf
        exec redis-server /tmp/auth.conf --dir /data --bind '* -::*' --appendonly yes \\
          --appendfsync always --maxmemory {maxmemory}mb --maxmemory-policy {policy} --save '' \\
          $$REDIS_TLS_ARGS
    environment:
      REDIS_PASSWORD: "${{REDIS_PASSWORD-}}"
    tmpfs: ["/tmp:size=16m,mode=1777"]
    networks: [internal]
    volumes: ["redis-data:/data"]
    restart: unless-stopped
    mem_limit: {redis_limit}m
    cpus: 1.0
    pids_limit: 64
    healthcheck:
      test: [CMD-SHELL, 'REDISCLI_AUTH="$$REDIS_PASSWORD" exec redis-cli -e ping']
      interval: 5s
      timeout: 30s
      retries: 6
      start_period: 600s

  # Writes Prometheus's credentials and exits, so that Prometheus never holds the cluster secret.
  prometheus-setup:
    <<: *hardened
    extends: {setup_guard}
    # This image has Perl, which computes the bcrypt hash.
    image: {redis}
    user: "65534:65534"
    # Prometheus knows the names of the queues, so it needs a login if the nodes have tokens.
    entrypoint:
      - sh
      - -ec
      - |
        umask 077
        printf '%s{token_suffix}' "$$CLUSTER_SECRET" | sha256sum | cut -c 1-64 \\
          > {token_file}
        perl > /prometheus/web.new <<'END'
        exit unless $$ENV{{HAS_TOKENS}};
        my $$salt = join "", map {{ ("a" .. "z")[rand 26] }} 1 .. 21;
        my $$hash = crypt $$ENV{{PROMETHEUS_PASSWORD}}, "\\$$2b\\$$10\\$$" . $$salt . "e";
        die "bcrypt is not available" unless $$hash =~ /^.2b/;
        print "basic_auth_users:\\n  '", $$ENV{{PROMETHEUS_USER}} =~ s/'/''/gr, "': $$hash\\n";
        END
        mv /prometheus/web.new /prometheus/web.yml
    environment:
      CLUSTER_SECRET: "${{CLUSTER_SECRET-}}"
      HAS_TOKENS: "${{AUTH_TOKENS:+1}}"
      PROMETHEUS_USER: ${{GRAFANA_ADMIN_USER:-admin}}
      PROMETHEUS_PASSWORD: ${{GRAFANA_ADMIN_PASSWORD:-admin}}
    tmpfs: ["/tmp:size=1m,mode=1777", "/data:size=1m"]
    network_mode: none
    volumes: ["prometheus-data:/prometheus"]
    mem_limit: 64m
    cpus: 1.0
    pids_limit: 16

  prometheus:
    <<: *hardened
    # Prometheus needs no secret. This only keeps a failing `up` from pulling its image.
    extends: {redis_guard}
    image: {prometheus}
    user: "65534:65534"
    # Prometheus reads no variables, so it discovers the Alertmanagers in a file.
    entrypoint:
      - sh
      - -ec
      - |
        urls=$$(echo "$$PROMETHEUS_ALERTMANAGERS" | sed -E 's/[^, ]+/"&"/g')
        echo "- targets: [$$urls]" > {alertmanagers}
        exec /bin/prometheus "$$@"
      - prometheus
    environment:
      PROMETHEUS_ALERTMANAGERS: "${{PROMETHEUS_ALERTMANAGERS-}}"
    command:
      - --config.file=/etc/prometheus/prometheus.yml
{prometheus_storage}
    tmpfs: ["/tmp:size=16m,mode=1777"]
    networks: [front, internal]
    ports: ["127.0.0.1:{prometheus_port}:{prometheus_port}"]
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - prometheus-data:/prometheus
    depends_on:
      prometheus-setup: {{condition: service_completed_successfully}}
    restart: unless-stopped
    mem_limit: 512m
    cpus: 1.0
    pids_limit: 128
    healthcheck:
      # A login also applies to this path.
      test:
        - CMD-SHELL
        - >-
          wget -S -O /dev/null http://127.0.0.1:{prometheus_port}/-/ready 2>&1 |
          grep -qE 'HTTP/1.. (200|401)'
      interval: 5s
      timeout: 30s
      retries: 6
      start_period: 600s

  grafana:
    <<: *hardened
    extends: {redis_guard}
    image: {grafana}
    user: "472:0"
    environment:
      GF_SECURITY_ADMIN_USER: ${{GRAFANA_ADMIN_USER:-admin}}
      GF_SECURITY_ADMIN_PASSWORD: ${{GRAFANA_ADMIN_PASSWORD:-admin}}
      PROMETHEUS_USER: ${{GRAFANA_ADMIN_USER:-admin}}
      PROMETHEUS_PASSWORD: ${{GRAFANA_ADMIN_PASSWORD:-admin}}
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
      GF_USERS_ALLOW_SIGN_UP: "false"
      GF_LOG_MODE: console
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/dss.json
    tmpfs: ["/tmp:size=64m,mode=1777"]
    networks: [front, internal]
    ports: ["127.0.0.1:{grafana_port}:{grafana_port}"]
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana-data:/var/lib/grafana
    depends_on:
      prometheus: {{condition: service_healthy}}
    restart: unless-stopped
    mem_limit: 512m
    cpus: 1.0
    pids_limit: 256
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:{grafana_port}/api/health"]
      interval: 5s
      timeout: 30s
      retries: 12
      start_period: 300s
"""

_NETWORKS: Final = """
networks:
  # Published ports use `front`. Peer traffic, Redis and scraping use `internal`.
  front: {}
  internal:
    internal: true

volumes:
"""

TLS_MOUNT: Final = "/etc/dss/tls"

_TLS: Final = """\
# Adds TLS to docker-compose.yml. First run: dss certs issue certs --env-file .env
x-tls-environment: &tls-environment
  TLS: ${{TLS:-require}}
  TLS_CERT_FILE: {mount}/tls.crt
  TLS_KEY_FILE: {mount}/tls.key
  TLS_CA_FILE: {mount}/ca.crt

services:
{nodes}
  redis:
    environment:
      REDIS_TLS_ARGS: >-
        --port 0 --tls-port {redis_port} --tls-auth-clients no
        --tls-cert-file {mount}/tls.crt --tls-key-file {mount}/tls.key
    healthcheck:
      test:
        - CMD-SHELL
        - REDISCLI_AUTH="$$REDIS_PASSWORD" exec redis-cli --tls --insecure -e ping
{redis_volume}
  prometheus:
    command:
      - --config.file=/etc/prometheus/prometheus-tls.yml
{prometheus_storage}
{prometheus_volume}"""

_TLS_VOLUME: Final = """\
    volumes:
      - type: bind
        source: ${{TLS_DIR:-../certs}}/{name}
        target: {mount}
        read_only: true
        bind: {{create_host_path: false}}
"""

_PROMETHEUS_STORAGE: Final = """\
      - --web.config.file=/prometheus/web.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=7d
      - --storage.tsdb.retention.size=1GB"""


def render_compose_tls(cluster: DSSCluster) -> str:
    """Return the override file that gives each service its own directory of certificates."""

    def volume(name: str) -> str:
        return _TLS_VOLUME.format(name=name, mount=TLS_MOUNT)

    def node(member: Member) -> str:
        url = f"rediss://:${{REDIS_PASSWORD-}}@redis:{REDIS_PORT}/0?ssl_ca_certs={TLS_MOUNT}/ca.crt"
        memory = f'      MEMORY_URL: "{url}"\n' if member.role == "cache" else ""
        environment = f"    environment:\n      <<: *tls-environment\n{memory}"
        return f"  {member.id}:\n{environment}{volume(member.id)}"

    return HEADER + _TLS.format(
        mount=TLS_MOUNT,
        nodes="\n".join(map(node, cluster.members())),
        redis_port=REDIS_PORT,
        redis_volume=volume("redis"),
        prometheus_storage=_PROMETHEUS_STORAGE,
        prometheus_volume=volume("prometheus"),
    )


def render_compose_root(cluster: DSSCluster) -> str:
    """Return the file that lets `docker compose` find the stack and `.env` without options."""
    return (
        f"{HEADER}# Start: cp .env.example .env && docker compose up --build -d\n"
        "# Before Compose 2.20, pass -f docker/docker-compose.yml --env-file .env instead.\n"
        f"name: {cluster.name}\ninclude: [docker/docker-compose.yml]\n"
    )


def render_compose_guard() -> str:
    """Return the file that makes `up` fail if a required setting is missing."""
    return HEADER + _GUARD


def render_compose(cluster: DSSCluster) -> str:
    """Return the text of the Compose file. Raise ConfigProblem if `cluster` is invalid."""
    ensure_valid(cluster)
    members = cluster.members()
    names = [variable.name for variable in VARIABLES if variable.scope == "cluster"]
    nodes = "\n".join(_member(member, first=member is members[0]) for member in members)
    support = _SUPPORT.format(
        redis_guard=_guard("REDIS_PASSWORD"),
        setup_guard=_guard("REDIS_PASSWORD", "CLUSTER_SECRET"),
        redis=cluster.redis.image,
        maxmemory=_setting("REDIS_MAXMEMORY_MIB"),
        policy=_setting("REDIS_MAXMEMORY_POLICY"),
        redis_limit=_setting("REDIS_CONTAINER_MIB"),
        prometheus=cluster.monitoring.prometheus.image,
        alertmanagers=ALERTMANAGERS_FILE,
        token_file=COMPOSE_TOKEN_FILE,
        token_suffix=METRICS_TOKEN_SUFFIX,
        grafana=cluster.monitoring.grafana.image,
        prometheus_port=PROMETHEUS_PORT,
        prometheus_storage=_PROMETHEUS_STORAGE,
        grafana_port=GRAFANA_PORT,
    )
    head = _NODE.format(
        guard=_guard(*_NODE_REQUIRES),
        image=cluster.image,
        port=HTTP_PORT,
        environment="\n".join(f"  {name}: ${{{name}-}}" for name in names),
    )
    volumes = [member.id for member in members] + ["redis", "prometheus", "grafana"]
    return (
        f"{HEADER}# Start: cp .env.example .env && "
        "docker compose -f docker/docker-compose.yml --env-file .env up --build -d\n"
        f"name: {cluster.name}\n\n{head}\nservices:\n{nodes}\n{support}{_NETWORKS}"
        + "".join(f"  {name}-data: {{}}\n" for name in volumes)
        + _GUARD_VOLUME
    )


def _guard(*required: str) -> str:
    """Return the `extends` value of a service that must not start without these variables."""
    suffix = "-present"
    for name in reversed(required):
        suffix = f"${{{name}:+{suffix}}}"
    return f'{{file: {GUARD_FILE}, service: "settings{suffix}"}}'


def _setting(name: str) -> str:
    return f"${{{name}:-{BY_NAME[name].default}}}"


def _member(member: Member, *, first: bool) -> str:
    memory = extra = ""
    if member.role == "queue":
        extra = f"\n    mem_limit: ${{QUEUE_MEMORY_MIB:-{QUEUE_MIB}}}m"
    if member.role == "cache":
        memory = f'\n      MEMORY_URL: "redis://:${{REDIS_PASSWORD-}}@redis:{REDIS_PORT}/0"'
        extra = "\n    depends_on:\n      redis: {condition: service_healthy}"
    return _MEMBER.format(
        id=member.id,
        role=member.role,
        build=_BUILD if first else "",
        memory=memory,
        published=member.http_port(),
        port=HTTP_PORT,
        extra=extra,
    )
