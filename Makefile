# Entry points for users and developers. CI (.ci/run) runs the same targets.
# Requires only make and Python 3.15 or newer; everything else is installed into .venv.

VENV := .venv
BIN := $(VENV)/bin
PYTHON ?= python3
HELM ?= 1
ARGS ?=
JOBS ?= auto
VERSION = $(shell sed -n 's/^__version__ = "\(.*\)"$$/\1/p' nodes/dss/__init__.py)
NODE_IMAGE ?= dss-node:$(VERSION)
OPERATOR_IMAGE ?= dss-operator:$(VERSION)

# The tests start hundreds of Python processes. Without cached bytecode, each compiles DSS again.
PYTEST := env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m pytest
WITH_BIN := PATH="$(abspath $(BIN)):$$PATH"
PARALLEL := -n $(JOBS) --dist loadgroup
DURATIONS = --record-durations=build/durations/$@.tsv
OWN_TARGET := sim or fuzz or faults or chaos or compose or kube or ui or celery_suites or limits_suite or apps

.DEFAULT_GOAL := help
.PHONY: help up install test test-slow test-celery test-limits test-apps test-all lint generate docs lock-files version dist images sbom sim sim-long zoo fuzz faults soak counts bench bench-apps bench-locks bench-queues bench-cache bench-load bench-survey bench-publish e2e-ui e2e-compose e2e-kube e2e-kube-full clean

help:
	@echo "First steps:"
	@echo "make up            start a cluster on this machine: 3 lock, 3 queue, 2 cache nodes"
	@echo "                   (other counts: make up ARGS='--lock 5 --data-dir .dss-5')"
	@echo "make install       install the dss command and Locust into $(BIN)"
	@echo "make test          the tests to run after every change; needs only Python"
	@echo "                   (a subset, in one process: make test ARGS=tests/unit/server/core JOBS=0)"
	@echo "make lint          ruff, mypy, import contracts, and a check for stale generated files"
	@echo
	@echo "More tests:"
	@echo "make test-slow     the tests marked slow: more seeds, restarts, backups, split votes"
	@echo "make test-celery   the integration tests of Celery and kombu, on DSS; needs redis-server"
	@echo "make test-limits   the tests of the limits library, on DSS"
	@echo "make test-apps     FlaskBB with the manual's settings"
	@echo "make test-all      test, test-slow, sim, faults and fuzz"
	@echo
	@echo "Simulation and faults:"
	@echo "make sim           run the deterministic simulation with many seeds"
	@echo "make sim-long      2,000 seeds each for the queues, the cache and the fault sequences"
	@echo "make zoo           check that the simulator finds every deliberately injected bug"
	@echo "make mutants       measure how many of 150 sampled bugs the tests notice; needs Linux"
	@echo "make fuzz          send 20,000 requests generated from the OpenAPI document"
	@echo "make faults        test real nodes under network, process and disk faults"
	@echo "make soak          look for resource leaks under a light load, for 30 minutes"
	@echo "                   (another duration: make soak ARGS='--minutes 10')"
	@echo "make chaos         run an application through the failure matrix; needs nginx, Redis, gcc"
	@echo "make chaos-page    write the results of the last make chaos to the manual"
	@echo
	@echo "End-to-end tests:"
	@echo "make e2e-ui        end-to-end tests of the web console, in Chromium"
	@echo "make e2e-compose   end-to-end tests of the Docker Compose stack"
	@echo "make e2e-kube      end-to-end tests of the operator, on the cluster in your KUBECONFIG"
	@echo "make e2e-kube-full e2e-kube plus the long tests, which kill the operator at every API call"
	@echo
	@echo "Benchmarks:"
	@echo "make counts        check the Python calls and loop iterations per operation; needs Linux"
	@echo "                   (to record new budgets: make counts ARGS=--record)"
	@echo "make bench         benchmark DSS against etcd"
	@echo "make bench-apps    benchmark Django, locks, Dramatiq and Celery on DSS against Redis"
	@echo "make bench-locks   benchmark the locks against etcd and PySyncObj"
	@echo "make bench-queues  benchmark the queues against NATS, RabbitMQ and Redis"
	@echo "make bench-cache   benchmark the cache against redis-py, memcached and cachebox"
	@echo "make bench-load    benchmark overload, scale-out and slow links, and compare with a baseline"
	@echo "make bench-survey  time every feature through every interface, and list the worst first"
	@echo "make bench-publish measure all published figures, and rewrite them in the manual"
	@echo
	@echo "Generated files and cleanup:"
	@echo "make generate      regenerate the Compose files, manifests, Helm chart and reference pages"
	@echo "make docs          build the manual as a searchable site in build/site"
	@echo "make lock-files    update the images' pinned dependencies in docker/requirements"
	@echo "                   (to the newest versions: make lock-files ARGS=--upgrade)"
	@echo "make clean         remove the cluster's data (.dss) and caches"
	@echo
	@echo "Releases:"
	@echo "make version       print the version, which is also the tag of the images"
	@echo "make dist          build and check the wheel, source package, chart and install.yaml in dist"
	@echo "make images        build the node and operator images"
	@echo "make sbom          write an SBOM of each built image to build/sbom; needs syft"

# With exec, Ctrl-C and SIGTERM go directly to dss up. It becomes the terminal's foreground process
# group while it runs, so make does not report the interrupt as an error.
up: $(VENV)/.installed
	@exec $(BIN)/dss up $(ARGS)

install: $(VENV)/.installed-load
	@echo "the dss command is $(BIN)/dss; for this shell: . $(BIN)/activate"

test: $(VENV)/.installed-dev
	$(PYTEST) $(PARALLEL) -m "not slow and not ($(OWN_TARGET))" --ignore-deselected $(DURATIONS) $(ARGS)

# test_distribution.py installs into temporary environments, so it needs the package index.
test-slow: $(VENV)/.installed-dev
	$(PYTEST) $(PARALLEL) -m "slow and not ($(OWN_TARGET))" $(DURATIONS) $(ARGS)

# Downloads the source packages of Celery and kombu, so it needs the package index.
test-celery: $(VENV)/.installed-dev
	$(PYTEST) -m celery_suites -s tests/processes/celery/test_celery_suites.py $(ARGS)

# Downloads the source package of limits, so it needs the package index.
test-limits: $(VENV)/.installed-dev
	$(PYTEST) -m limits_suite -s tests/processes/integrations/test_limits_suite.py $(ARGS)

# Installs each application into an environment of its own, so it needs the package index.
test-apps: $(VENV)/.installed-dev
	$(PYTEST) -m apps -s tests/apps $(ARGS)

# The suites run one after another, because the fault tests measure time. All of them run,
# even if one fails.
test-all:
	$(MAKE) -j1 --keep-going test test-slow sim faults fuzz ARGS=

# FUZZ_CASES (20000) and FUZZ_SEED (1) may be set in the environment.
fuzz: $(VENV)/.installed-dev
	$(PYTEST) -m fuzz -s tests/fuzz $(ARGS)

faults: $(VENV)/.installed-dev
	$(PYTEST) -m faults -s tests/processes $(ARGS)

# ARGS='-k "pause and leader"' selects cells.
.PHONY: chaos chaos-page
chaos: $(VENV)/.installed-dev
	$(PYTEST) -m chaos -s tests/chaos $(ARGS)

chaos-page: $(VENV)/.installed
	$(BIN)/python tests/chaos/chaos_page.py

lint: $(VENV)/.installed-dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python -m tools.generate --check

generate: $(VENV)/.installed-dev
	$(BIN)/python -m tools.generate

# Fails on a broken link or anchor. To preview the site while editing: $(BIN)/mkdocs serve
docs: $(VENV)/.installed-docs
	NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build $(ARGS)
	@echo "the site is in build/site; to read it: $(BIN)/mkdocs serve"

lock-files: $(VENV)/.installed
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --upgrade uv
	$(BIN)/python -m tools.lock_files $(ARGS)

version:
	@echo $(VERSION)

# `build` makes the wheel from the source package, so the check of the wheel covers both.
dist: $(VENV)/.installed-dist $(VENV)/.installed-kube
	rm -rf dist
	$(BIN)/python -m build --outdir dist .
	$(BIN)/python -m twine check --strict dist/*
	$(WITH_BIN) helm package charts/dss-operator --destination dist
	$(WITH_BIN) helm lint --strict dist/*.tgz
	$(WITH_BIN) kubectl kustomize manifests --output dist/install.yaml
	$(BIN)/python -m tools.check_dist

images:
	docker build $(ARGS) -f docker/node.Dockerfile -t $(NODE_IMAGE) .
	docker build $(ARGS) -f docker/operator.Dockerfile -t $(OPERATOR_IMAGE) .

sbom:
	$(PYTHON) tools/sbom.py $(NODE_IMAGE) build/sbom/dss-node.spdx.json
	$(PYTHON) tools/sbom.py $(OPERATOR_IMAGE) build/sbom/dss-operator.spdx.json

SEQUENCES = for service in locks queues cache; do \
  $(BIN)/python -m simulation.sequences --service $$service --seeds $(1) --jobs 2 || exit; done

sim: $(VENV)/.installed-dev
	$(BIN)/python -m simulation --seeds 200 --seconds 60 --jobs 2 $(ARGS)
	$(BIN)/python -m simulation --workload queues --first 201 --seeds 164 --seconds 20 --jobs 2
	$(BIN)/python -m simulation --moving --seeds 50 --seconds 30 --jobs 2
	$(BIN)/python -m simulation.cache
	$(call SEQUENCES,200)
	$(PYTEST) -m sim tests

# ARGS=--leak adds a program that leaks clients, to show that the check fails.
soak: $(VENV)/.installed-dev
	env -u PYTHONDONTWRITEBYTECODE PYTHONPATH=.:tests $(BIN)/python tests/soak/soak.py $(ARGS)

# ARGS='--ledger FILE' records the results of the queue seeds in FILE.
sim-long: $(VENV)/.installed-dev
	$(BIN)/python -m simulation --workload queues --seeds 2000 --seconds 20 --jobs 2 $(ARGS)
	CACHE_SEEDS=2000 $(PYTEST) tests/unit/server/core/mesi/test_cache_all_faults.py
	$(call SEQUENCES,2000)

zoo: $(VENV)/.installed-dev
	$(BIN)/python -m simulation.zoo $(ARGS)

# ARGS='--seed 2 --count 100' draws another sample.
.PHONY: mutants
mutants:
	$(INSTALL) load dev mutants
	$(BIN)/python -m tools.mutants $(ARGS)

# ARGS='--baseline REVISION' compares with a Git revision instead of the budgets.
counts: $(VENV)/.installed-dev
	$(BIN)/python -m benchmarks.counts $(ARGS)

bench: $(VENV)/.installed-bench
	$(BIN)/python -m benchmarks $(ARGS)

# ARGS='--only django,lock' selects applications.
bench-apps: $(VENV)/.installed-bench
	$(BIN)/python -m benchmarks.apps $(ARGS)

# Takes about six minutes, or one with ARGS=--quick.
bench-locks: $(VENV)/.installed-bench
	$(BIN)/python -m benchmarks.locks $(ARGS)

# Takes about five minutes, or two with ARGS='--rounds 1'.
bench-queues: $(VENV)/.installed-bench
	$(BIN)/python -m benchmarks.queues $(ARGS)

# Takes about two minutes.
bench-cache: $(VENV)/.installed-bench
	$(BIN)/python -m benchmarks.caches $(ARGS)

# Takes about ten minutes. ARGS='--only overload-lock,idle' selects rows.
bench-load: $(VENV)/.installed-bench
	env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m benchmarks.load $(ARGS)

# Takes about four minutes. ARGS='--only "cli,task send"' selects rows.
bench-survey: $(VENV)/.installed-bench
	env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m benchmarks.survey $(ARGS)

# Takes about 45 minutes. benchmarks/README.md lists the servers that it needs.
bench-publish: $(VENV)/.installed-bench
	env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m benchmarks.publish $(ARGS)

# Uses the chromium on the PATH, or else the one from `playwright install chromium`.
e2e-ui: $(VENV)/.installed-ui
	$(PYTEST) -m ui tests/ui $(ARGS)

e2e-compose: $(VENV)/.installed-dev
	$(PYTEST) -m compose -s tests/compose $(ARGS)

# docs/internals/testing.md describes KUBECONFIG and the E2E_* variables.
e2e-kube: $(VENV)/.installed-dev $(VENV)/.installed-kube
	$(PYTEST) -m "kube or helm" -s tests/kube tests/unit/operator $(ARGS)

e2e-kube-full: export E2E_FULL := 1
e2e-kube-full: e2e-kube

clean:
	@pid=$$(cat .dss/up.lock 2>/dev/null); \
	if [ -n "$$pid" ] && kill -0 "$$pid" 2>/dev/null; then \
	  echo "a dss up (pid $$pid) runs on .dss: stop it first" >&2; exit 1; fi
	rm -rf .dss build dist .mypy_cache .ruff_cache .pytest_cache .import_linter_cache
	find nodes operator simulation tests benchmarks loadtest tools -name __pycache__ -type d -prune -exec rm -rf {} +

# --- installation -------------------------------------------------------------------------------

# tools/install.py does nothing if everything is installed, and repairs an interrupted installation.
# It runs with the first Python that is new enough, falling back to the one in $(VENV).
define INSTALL
@py=; for candidate in $(PYTHON) python3.15 $(BIN)/python; do \
  if "$$candidate" -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null; \
  then py=$$candidate; break; fi; \
done; \
if [ -z "$$py" ]; then \
  found=$$($(PYTHON) --version 2>/dev/null || echo none); \
  echo "DSS needs Python 3.15 or newer; found: $$found. Install one, then: make up PYTHON=/path/to/python3" >&2; \
  exit 1; fi; \
"$$py" tools/install.py $(VENV)
endef

.PHONY: $(VENV)/.installed $(VENV)/.installed-load $(VENV)/.installed-dev $(VENV)/.installed-docs $(VENV)/.installed-dist $(VENV)/.installed-bench $(VENV)/.installed-ui $(VENV)/.installed-all $(VENV)/.installed-kube
$(VENV)/.installed:
	$(INSTALL)
$(VENV)/.installed-load:
	$(INSTALL) load
$(VENV)/.installed-dev:
	$(INSTALL) load dev
$(VENV)/.installed-ui:
	$(INSTALL) load dev ui
$(VENV)/.installed-docs:
	$(INSTALL) docs
$(VENV)/.installed-dist:
	$(INSTALL) dist
$(VENV)/.installed-bench:
	$(INSTALL) load dev bench
# For CI, where one run of pip serves all the targets.
$(VENV)/.installed-all:
	$(INSTALL) load dev docs ui dist bench
# If kubectl or helm is not on PATH, install it from conda-forge with micromamba.
$(VENV)/.installed-kube: $(VENV)/.installed
	@for each in kubectl:kubernetes-client $(if $(HELM),helm:kubernetes-helm); do \
	  name=$${each%:*} place=$(abspath $(VENV))/conda-$${each%:*}; \
	  command -v $$name >/dev/null || [ -x $(BIN)/$$name ] || { \
	    micromamba create -y -q -p "$$place" -c conda-forge "$${each#*:}" && \
	    ln -sf "$$place/bin/$$name" $(BIN)/$$name; } || { \
	    echo "this target needs $$name: https://kubernetes.io/docs/tasks/tools has kubectl, https://helm.sh has helm (make e2e-kube HELM= skips the chart's tests)" >&2; exit 1; }; \
	done
