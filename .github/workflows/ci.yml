# On a pull request: the check of `.ci/run`.
name: ci

on:
  pull_request:
  # A pull request can read only the caches of its own branch and of main.
  push:
    branches: [main]

permissions: {}

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install
      # With micromamba, `.ci/deps` downloads RocksDB and nextest instead of compiling them, and gets Helm and MinIO.
      - name: Install micromamba
        run: |
          "$CONDA/bin/conda" create --yes --quiet --prefix "$RUNNER_TEMP/micromamba" --override-channels --channel conda-forge micromamba
          sudo install "$RUNNER_TEMP/micromamba/bin/micromamba" /usr/local/bin/
      # Ubuntu restricts user namespaces, which Chromium's sandbox and the tests on a full disk need.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/registry
            target
          key: ${{ hashFiles('rust-toolchain.toml') }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.ci/recipes') }}
          restore-keys: ${{ hashFiles('rust-toolchain.toml') }}-
      - run: .ci/run
      # A fresh checkout compiles Busbar's own crates again, so only the dependencies are worth caching.
      - run: make clean
