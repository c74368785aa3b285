# Every target sets up what it needs. The stamp files in .venv record that this was done for the current pins.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
WORKERS := 2
PIP := $(BIN)/pip install --quiet --disable-pip-version-check --constraint constraints.txt
# Runs a slow command and prints its progress every ten seconds.
STEP := $(PYTHON) .ci/step
# If one of the two jobs fails, make lets the other finish, and the next call repeats only the failed one.
IN_PARALLEL := --jobs 2 --silent --no-print-directory
# The compilers do not inherit that limit. They use all cores, but yield to pip, which can use only one.
BUILD := env MAKEFLAGS= nice -n 5 $(PIP) --no-deps --editable .
LARGE_MODULES := torch._dynamo, iroh, typer, rich.progress, uvicorn
# The extension module is rebuilt when one of these changes.
NATIVE_SOURCES := CMakeLists.txt $(wildcard runtime/spikemesh.[ch] src/spikemesh/kernels/cpp/*.* src/spikemesh/kernels/cpp/*/*.*)
# Checks the only package that differs between systems. Following its imports would analyze torch once per system.
MYPY_SYSTEM := $(BIN)/mypy src/spikemesh/utils/system --follow-imports skip --no-warn-return-any --cache-dir build/mypy
C_SOURCES = $(shell git ls-files '*.c' '*.h' '*.cpp' '*.hpp')

# Each process would otherwise compile the same Python sources again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: install install-portable develop demo release wheel docs docs-serve test test-long test-thorough test-busy test-avx512 check bench results fuzz soak clean

# Compiles only the kernels that this CPU uses.
install:
	@$(MAKE) $(IN_PARALLEL) $(VENV)/packages $(VENV)/kernels

# Compiles the kernels for every CPU, as in a wheel.
install-portable:
	@$(MAKE) $(IN_PARALLEL) $(VENV)/packages $(VENV)/all-kernels

# Also adds the dependencies of the long tests, benchmarks and documentation (about 1 GB).
develop:
	@$(MAKE) $(IN_PARALLEL) $(VENV)/dev-packages $(VENV)/all-kernels

$(VENV)/created:
	@$(STEP) 1/4 5 'Creating $(VENV)' $(PYTHON) -m venv $(VENV)
	@touch $@

# pip would byte-compile thousands of modules that we never use, but not our own. Importing compiles only the used ones.
$(VENV)/packages: $(VENV)/created pyproject.toml constraints.txt
	@$(BIN)/python .ci/requirements all >$@.txt
	@$(STEP) 2/4 60 'Installing packages' $(PIP) --no-compile --requirement $@.txt
	@$(STEP) 4/4 15 'Byte-compiling packages' $(BIN)/python -c 'import $(LARGE_MODULES)'
	@$(BIN)/python -m compileall -q src
	@touch $@

$(VENV)/kernels: $(VENV)/created pyproject.toml $(NATIVE_SOURCES)
	@rm -f $(VENV)/all-kernels
	@$(STEP) 3/4 60 'Compiling the kernels for this CPU' $(BUILD) --config-settings cmake.define.THIS_CPU_ONLY=ON
	@touch $@

$(VENV)/all-kernels: $(VENV)/created pyproject.toml $(NATIVE_SOURCES)
	@$(STEP) 3/4 120 'Compiling the kernels for every CPU' $(BUILD)
	@touch $@ $(VENV)/kernels

$(VENV)/test-packages: pyproject.toml constraints.txt | install
	@$(BIN)/python .ci/requirements test >$@.txt
	@$(STEP) 1/1 10 'Installing test dependencies' $(PIP) --requirement $@.txt
	@touch $@

$(VENV)/dev-packages: $(VENV)/packages
	@$(BIN)/python .ci/requirements dev >$@.txt
	@$(STEP) 1/2 90 'Installing development dependencies' $(PIP) --no-compile --requirement $@.txt
	@$(STEP) 2/2 5 'Installing SpikingJelly for its example' $(PIP) --no-deps spikingjelly
	@touch $@ $(VENV)/test-packages

# Pass options with ARGS, as in `make demo ARGS='--folder runs/mine'`.
demo: install
	$(BIN)/spikemesh demo $(ARGS)

# Builds a wheel in dist/ that installs without a compiler.
# From Python 3.12 on, the wheel uses the stable ABI and so also serves later versions.
# On Linux, auditwheel tags it with the oldest glibc that it runs on. The kernels use only system libraries, so there is
# nothing to bundle, and `--patcher none` saves installing patchelf.
wheel:
	@rm -rf build/wheel
	@$(STEP) 1/3 5 'Creating build/wheel' $(PYTHON) -m venv build/wheel
	@$(STEP) 2/3 60 'Building a wheel' build/wheel/bin/pip wheel --quiet --disable-pip-version-check --no-deps \
		--wheel-dir build/wheel --config-settings wheel.py-api=cp312 .
ifeq ($(shell uname),Linux)
	@$(STEP) 3/3 5 'Installing auditwheel' build/wheel/bin/pip install --quiet --disable-pip-version-check auditwheel==6.8.2
	build/wheel/bin/auditwheel repair --patcher none --wheel-dir dist build/wheel/*.whl
else
	mkdir -p dist
	cp build/wheel/*.whl dist
endif

# Turns the wheels in dist/ into a release, for `spikemesh site FOLDER --wheels dist`.
release: install
	$(BIN)/python installer/build.py dist

# Builds the documentation site in build/site. Broken links and other warnings are errors.
docs: develop
	$(BIN)/mkdocs build --strict

docs-serve: develop
	$(BIN)/mkdocs serve

# The tests to run after every change. ARGS go to pytest: ARGS=--durations=20.
# All tests of a file run in one process, so that the file's fixtures are built once.
test: $(VENV)/test-packages
	$(BIN)/pytest -m 'not long' -n $(WORKERS) --dist loadfile $(ARGS)

# All other tests: those that are slow, or that need processes, sockets, a browser or a compiler.
# Uses over twice as many processes as cores, because many of them wait for the network or the disk.
test-long: develop
	$(BIN)/pytest -m long -n $$((2 * $(WORKERS) + 1)) --dist worksteal $(ARGS)

# Runs the tests that repeat random faults at their full size, which CI has no time for.
# One of them takes over 20 minutes on a busy machine, which would otherwise count as a hang.
test-thorough: develop
	SPIKEMESH_THOROUGH=1 $(BIN)/pytest -n $(WORKERS) --dist worksteal -o faulthandler_timeout=7200 \
		$$(grep -rl IS_THOROUGH tests --include 'test_*.py') $(ARGS)

# Runs the tests that use real time on one overloaded core, to show that none of them needs a fast machine.
test-busy: develop
	BIN=$(BIN) tests/busy.sh $(ARGS)

# Tests the AVX-512 kernels on a CPU that has only AVX2, by emulating them with SIMDe (Debian: libsimde-dev).
test-avx512: develop
	rm -rf build/avx512
	@CXXFLAGS='-w -include $(CURDIR)/tests/kernels/avx512/stand_in.hpp' $(STEP) 1/1 300 'Compiling emulated AVX-512 kernels' \
		$(BIN)/pip wheel --quiet --no-deps --wheel-dir build/avx512 -C build-dir=build/avx512/objects \
		-C 'cmake.define.AVX512=-march=x86-64-v3;-DAS_AVX512' .
	PYTHONPATH=$(CURDIR)/tests/kernels/avx512 SPIKEMESH_KERNELS=avx512 $(BIN)/pytest -n $(WORKERS) --dist worksteal \
		tests/kernels/delta tests/kernels/merge tests/kernels/spiking tests/kernels/test_dispatch.py tests/swarm/codec \
		tests/models/spiking/layers tests/models/spiking/model tests/models/spiking/inference --ignore-glob '*fused*' $(ARGS)

check: develop
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/clang-format --dry-run --Werror $(C_SOURCES)
	$(BIN)/mypy
	$(MYPY_SYSTEM) --platform win32
	$(MYPY_SYSTEM) --platform darwin

# Lists the benchmarks, or runs one: make bench ARGS='wire --commit'.
bench: develop
	$(BIN)/python -m benchmarks $(ARGS)

# Rewrites the figures in the README and the documentation from benchmarks/results.
results: install
	$(BIN)/python -m docs.results

# Runs a million inputs per format through the decoders, and saves each crash in testbed/fuzz/crashes: make fuzz ARGS=--help.
fuzz: develop
	@$(PIP) atheris==3.0.0
	$(BIN)/python -m benchmarks fuzz $(ARGS)

# Runs real nodes under random faults for an hour, and needs root: make soak ARGS='--seed 2 --commit'.
soak: develop
	$(BIN)/python -m benchmarks soak $(ARGS)

# Defines wheel-windows and test-windows.
include .ci/windows/targets.mk

clean:
	rm -rf $(VENV) build dist .pytest_cache .mypy_cache .ruff_cache .hypothesis
