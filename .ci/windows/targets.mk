# The Makefile's targets for Windows, which run on Linux. Everything that they set up is in build/windows.
WINDOWS := build/windows
WINDOWS_TOOLS := $(WINDOWS)/tools/bin
WINDOWS_PYTHON := $(WINDOWS)/python
WINE := .ci/windows/wine

# ARGS go to pytest, and paths among them replace these.
WINDOWS_TESTS := tests/swarm/store tests/swarm/codec tests/checkpoint tests/ui/cli tests/utils tests/kernels \
	tests/models/spiking/inference tests/windows
SELECTED = $(or $(filter tests/%,$(ARGS)),$(WINDOWS_TESTS))
OPTIONS = $(filter-out tests/%,$(ARGS))
# The tests in tests/windows run on Linux and start Windows processes. All others run in Python for Windows.
ON_LINUX = $(filter tests/windows%,$(SELECTED))
ON_WINDOWS = $(filter-out tests/windows%,$(SELECTED))

.PHONY: wheel-windows test-windows require-mingw require-wine

# Cross-compiles a wheel for Python 3.12 and later into dist/. It compiles only what has changed.
wheel-windows: $(WINDOWS)/tools/installed $(WINDOWS_PYTHON)/python.exe | require-mingw
	@rm -f dist/spikemesh-*-win_amd64.whl
	@WINDOWS_PYTHON=$(CURDIR)/$(WINDOWS_PYTHON) $(STEP) 1/1 120 'Cross-compiling a wheel' \
		$(WINDOWS_TOOLS)/pip wheel --quiet --disable-pip-version-check --no-deps --no-build-isolation --wheel-dir dist \
		-C cmake.toolchain-file=.ci/windows/toolchain.cmake -C wheel.tags=cp312-abi3-win_amd64 \
		-C build-dir=$(WINDOWS)/objects .

# Installs that wheel under Wine, and tests it.
test-windows: develop wheel-windows $(WINDOWS)/prefix/configured $(WINDOWS_PYTHON)/installed | require-wine
	$(WINE) $(WINDOWS_PYTHON)/python.exe -m pip install --quiet --disable-pip-version-check --no-warn-script-location \
		--no-index --no-deps --no-compile --force-reinstall dist/spikemesh-*-win_amd64.whl
	$(if $(ON_WINDOWS),$(WINE) $(WINDOWS_PYTHON)/python.exe -m pytest -n $(WORKERS) --dist loadfile $(ON_WINDOWS) $(OPTIONS))
	$(if $(ON_LINUX),$(BIN)/pytest -n $(WORKERS) --dist loadfile $(ON_LINUX) $(OPTIONS))

require-mingw:
	@.ci/windows/require x86_64-w64-mingw32-g++-posix:g++-mingw-w64-x86-64-posix cmake:cmake ninja:ninja-build

require-wine:
	@.ci/windows/require wine:wine /usr/lib/wine/wine64:wine64

$(WINDOWS)/tools/installed: constraints.txt
	@$(STEP) 1/2 5 'Creating $(@D)' $(PYTHON) -m venv $(@D)
	@$(STEP) 2/2 5 'Installing build tools' $(WINDOWS_TOOLS)/pip install --quiet --disable-pip-version-check \
		--constraint constraints.txt scikit-build-core nanobind uv
	@touch $@

# Wine would confuse Lib with lib, where micromamba puts pip for Linux. Python's _wmi module crashes Wine 8.
$(WINDOWS_PYTHON)/python.exe: | require-mingw
	@$(STEP) 1/1 30 'Downloading Python for Windows' micromamba create --quiet --yes --prefix $(CURDIR)/$(@D) \
		--platform win-64 --channel conda-forge python=3.12
	@rm -rf $(@D)/lib $(@D)/DLLs/_wmi.pyd

# Unlike pip, uv evaluates the requirements' markers for another platform.
$(WINDOWS_PYTHON)/installed: pyproject.toml $(WINDOWS)/tools/installed $(WINDOWS_PYTHON)/python.exe
	@$(STEP) 1/1 30 'Installing packages for Windows' $(WINDOWS_TOOLS)/uv pip install --quiet --python $(WINDOWS_TOOLS)/python \
		--python-platform windows --python-version 3.12 --only-binary :all: --target $(@D)/Lib/site-packages \
		--constraints constraints.txt --requirements pyproject.toml --extra all --extra s3 --extra tensorboard \
		pip pytest pytest-xdist hypothesis transformers peft datasets 'moto[server]' boto3
	@touch $@

$(WINDOWS)/prefix/configured: .ci/windows/bcryptprimitives.c | require-mingw require-wine
	@mkdir -p $(@D)
	@$(STEP) 1/1 20 'Setting up Wine' $(WINE) winecfg -v win10
	@x86_64-w64-mingw32-gcc-posix -shared -o $(@D)/drive_c/windows/system32/bcryptprimitives.dll $<
	@touch $@
