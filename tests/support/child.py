"""Run a few lines of Python in another process, which holds files or locks until the test lets it go."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from testbed.hang import HANG_S

PRELUDE = """
import sys
from pathlib import Path
path = Path(sys.argv[1])
def pause():
    print("paused", flush=True)
    sys.stdin.read()
"""


@contextmanager
def paused_child(code: str, path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run `code`, which sees `path`, until it calls `pause()`. After the block it must succeed, unless it is dead."""
    command = [sys.executable, "-c", PRELUDE + code, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as child:
        try:
            assert child.stdout is not None
            line = child.stdout.readline()
            assert line.strip() == b"paused", (line + child.stdout.read()).decode()
            yield child
            if child.returncode is None:
                output, _ = child.communicate(timeout=HANG_S)
                assert child.returncode == 0, output.decode()
        finally:
            child.kill()
