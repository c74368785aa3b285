"""Fuzz targets for the decoders of untrusted bytes. `make fuzz` runs them. Only `worker` needs atheris.

The fuzzer saves each input that causes a finding in `crashes/FORMAT/`. Commit it with the fix, under a name that
describes the bug, and `test_targets.py` replays it from then on.
"""
