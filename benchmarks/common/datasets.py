"""The texts from Debian packages that benchmarks train on."""

from pathlib import Path

PROSE = Path("/usr/share/doc/anarchism/markdown")
"""11.7 MB of essays, from the package `anarchism`."""
DICTIONARY = Path("/usr/share/dictd/gcide.dict.dz")
"""40 MB of dictionary entries, from the package `dict-gcide`."""
