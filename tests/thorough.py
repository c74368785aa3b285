"""The size of the tests that repeat random faults. CI must end within an hour, so it uses fewer repetitions.

`make test-thorough` runs them at their full size. Run it before a release, and after a change to the store or the sync.
"""

from __future__ import annotations

import os

IS_THOROUGH = os.environ.get("SPIKEMESH_THOROUGH") == "1"
