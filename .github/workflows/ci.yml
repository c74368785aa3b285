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
      - uses: actions/checkout@v4
      - name: Install Python 3.12 and 3.13 for the smoke test
        run: |
          pip install uv
          uv python install 3.12 3.13
          echo "$HOME/.local/bin" >> "$GITHUB_PATH"
      - run: .ci/run
