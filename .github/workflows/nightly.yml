# Runs every suite. tests/test_workflows.py fails if a test belongs to no workflow.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  suite:
    strategy:
      fail-fast: false
      matrix:
        include:
          - make: test REDIS_SERVER=valkey-server
          - make: test REDIS_SERVER=redis-server-7.2
          - make: lint docs test
          - make: test-slow
          - make: test-slow REDIS_SERVER=redis-server-7.2
          - make: test-slow REDIS_SERVER=valkey-server ARGS=tests/unit/server/backing_store
          - make: test-celery test-limits
          - make: test-apps
          - make: sim zoo
          - make: sim-long
          - make: fuzz e2e-ui
          - make: faults
          - make: chaos
          - make: soak
    runs-on: ubuntu-latest
    container:
      image: python:3.15-bookworm
      options: --init --privileged --shm-size 1g # the full-disk tests mount file systems
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases
          persist-credentials: false
      - uses: ./.github/actions/install
      - run: make --keep-going ${{ matrix.make }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ strategy.job-index }}
          path: build/
          if-no-files-found: ignore

  celery-prerelease:
    if: github.event_name == 'schedule' # another project's prerelease must not block a release
    runs-on: ubuntu-latest
    container:
      image: python:3.15-bookworm
      options: --init
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/install
      - run: .venv/bin/pip install --pre --upgrade celery kombu billiard
      - run: >-
          .venv/bin/python -m pytest -m "not celery_suites"
          tests/unit/celery tests/processes/celery/test_celery_*.py

  compose:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    env:
      TEST_NO_SKIPS: 1
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - uses: anchore/sbom-action/download-syft@v0
      - run: make images e2e-compose

  kubernetes:
    runs-on: ubuntu-latest # has Docker, kind, Helm and kubectl
    timeout-minutes: 300
    env:
      KUBECONFIG: ${{ github.workspace }}/build/kubeconfig
      TEST_NO_SKIPS: 1
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: .github/kind-cluster up >> "$GITHUB_ENV"
      - run: make e2e-kube-full
        # Ubuntu's sudo-rs ignores --preserve-env without a list.
        shell: >-
          sudo --preserve-env=PATH,KUBECONFIG,TEST_NO_SKIPS
          --preserve-env=E2E_AUDIT_LOG,E2E_FAULT_CMD,E2E_INGRESS,E2E_S3_IMAGE
          --preserve-env=E2E_RELEASED_OPERATOR_IMAGE
          --preserve-env=E2E_PREVIOUS_NODE_IMAGE,E2E_PREVIOUS_OPERATOR_IMAGE
          bash -e {0}
