"""Load the module built with `stand_in.hpp` instead of the installed one, in each `make test-avx512` process."""

import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

NAME = "spikemesh.kernels._native"

(path,) = Path(__file__).parents[3].glob("build/avx512/objects/_native*.so")
spec = spec_from_file_location(NAME, path)
assert spec is not None and spec.loader is not None and NAME not in sys.modules
sys.modules[NAME] = native = module_from_spec(spec)
spec.loader.exec_module(native)
