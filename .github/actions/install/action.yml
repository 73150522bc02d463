name: install
description: Installs DSS and every program that its tests need, in a Debian container.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - uses: actions/setup-node@v4
      with:
        node-version: 26
    - shell: bash
      run: |
        git config --system --add safe.directory '*' # the checkout belongs to the runner's user
        .ci/run install
        for program in valkey-server redis-server-7.2 weed; do
          command -v "$program" || ln -s "$HOME/.cache/dss-ci/bin/$program" /usr/local/bin
        done
        echo TEST_NO_SKIPS=1 >> "$GITHUB_ENV"
