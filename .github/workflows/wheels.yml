# Builds and tests wheels. For a tag, it attaches them and the installer to a draft release, which a person publishes.
# The configuration of cibuildwheel is in pyproject.toml.
#
# This workflow has never run. It passes actionlint, and .ci/smoke runs the same test script on x86-64 Linux.
# `make test-windows` runs it under Wine, but it has never run on Windows. The wheels for ARM and macOS are untested.
name: Wheels

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheels:
    strategy:
      fail-fast: false
      matrix:
        # Each runner builds for its own architecture: x86-64, 64-bit ARM and Apple silicon.
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: python -m pip install cibuildwheel==4.4.0
      - run: python -m cibuildwheel --output-dir dist
      - uses: actions/upload-artifact@v6
        with:
          name: wheels-${{ matrix.runner }}
          path: dist/*.whl
          if-no-files-found: error

  build-windows:
    # The kernels need GCC, so this wheel is cross-compiled, with the compiler that CI tests.
    runs-on: ubuntu-24.04
    container: python:3.11-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Install micromamba, which provides the headers of Python for Windows
        uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: make wheel-windows
      - uses: actions/upload-artifact@v6
        with:
          name: wheels-windows
          path: dist/*.whl
          if-no-files-found: error

  test-windows:
    needs: build-windows
    strategy:
      fail-fast: false
      matrix:
        python: ["3.12", "3.13", "3.14"]
    runs-on: windows-2025
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/download-artifact@v6
        with:
          name: wheels-windows
          path: dist
      - name: Install the wheel
        shell: bash
        run: python -m pip install --only-binary ':all:' --constraint constraints.txt "$(echo dist/*.whl)[all]"
      - run: python .ci/check_wheel.py --train

  release:
    if: github.ref_type == 'tag'
    needs: [wheels, test-windows]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - uses: actions/download-artifact@v6
        with:
          pattern: wheels-*
          merge-multiple: true
          path: dist
      - name: Add the installer
        run: |
          python -m pip install --only-binary ':all:' --constraint constraints.txt "$(echo dist/*-abi3-*_x86_64.whl)[node]"
          url="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
          python installer/build.py dist --url "$url" >notes.md
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes-file notes.md
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
