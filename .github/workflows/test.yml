name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    runs-on: ubuntu-latest
    container:
      image: python:3.15-bookworm
      options: --init --privileged --shm-size 1g # the full-disk tests mount file systems
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases
          persist-credentials: false
      - uses: ./.github/actions/install
      - run: make lint test
      - run: make test-slow ARGS=--shard=smoke

  # As on a contributor's laptop, the tests of the other servers are skipped.
  macos:
    runs-on: macos-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: pyproject.toml
      - run: brew install redis
      - run: make lint test
      - run: make test-slow ARGS='--shard=smoke tests/unit tests/sim'
