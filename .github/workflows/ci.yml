name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: python:3.11-bookworm
      # The tests create network namespaces and mount small file systems.
      options: --privileged --init
    env:
      # PyPI's torch bundles CUDA, which is too large for the runner's disk.
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v6
      - name: Install micromamba, which provides actionlint and Python 3.12 to 3.14
        uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: .ci/run
