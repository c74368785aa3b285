"""Only `utils.system` depends on the operating system, and its branches for macOS work as far as Linux can tell."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from spikemesh.utils.system import memory
from testbed.hang import HANG_S
from testbed.machine import needs_posix
from tests.checkpoint.files import f32, write_safetensors

WITHOUT_LINUX_CALLS = """
import json, os, sys, time
import spikemesh
from spikemesh.utils.system import files, folders, linux, memory, process, terminal
from spikemesh.__main__ import main

# Only `system` sees macOS; torch and the standard library really do run on Linux here.
for module in (files, folders, linux, memory, process, terminal):
    module.sys = type("sys", (), {"platform": "darwin"})
full_syncs = []
files.fcntl.F_FULLFSYNC = 51
files.fcntl.fcntl = lambda fd, command: full_syncs.append(command)
for name in ("sched_getaffinity", "sched_setaffinity", "O_DIRECT", "O_TMPFILE", "posix_fallocate", "posix_fadvise",
             "fdatasync"):
    delattr(os, name)
del time.CLOCK_BOOTTIME
for sys.argv[1:] in json.loads(sys.argv[1]):
    try:
        main()
    except SystemExit as end:
        assert not end.code, sys.argv
with spikemesh.join("run", bind="127.0.0.1:0", threads=1) as node:
    node.wait()
assert node.statistics().num_updates == 1
assert set(full_syncs) == {51}
assert os.getpriority(os.PRIO_PROCESS, 0) >= 10
"""


@pytest.mark.long
@needs_posix("fcntl")
def test_commands_work_with_the_calls_of_macos(tmp_path: Path) -> None:
    inputs = [write_safetensors(tmp_path / f"{n}.safetensors", {"w": f32(n, 0, 2)}) for n in (1, 3)]
    merged = tmp_path / "merged"
    folder = tmp_path / "run"
    commands = [
        ["merge", *inputs, "-o", merged],
        ["merge", *inputs, "-o", merged, "--force"],  # Replaces a folder without renameat2.
        ["verify", merged, *inputs],
        ["inspect", merged],
        ["init", folder, "--preset", "tiny", "--tokens", "1"],
    ]
    command = [sys.executable, "-c", WITHOUT_LINUX_CALLS, json.dumps(commands, default=str)]
    environment = {**os.environ, "XDG_CACHE_HOME": str(tmp_path / "cache")}
    result = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, env=environment, cwd=tmp_path)
    assert result.returncode == 0, result.stderr


NOT_PORTABLE = re.compile(
    r"""
    sys\.platform | os\.name\b | platform\.system | CDLL | WinDLL | winerror | ["']/proc/(?!self/fd/) | shlex\.quote
    | (import|from)\ (fcntl|resource|msvcrt|winreg|termios|pwd)\b
    | signal\.SIG(HUP|USR|KILL|PIPE|BREAK|ALRM) | start_new_session | clock_gettime
    | os\.(sched_|posix_f|[gs]etpriority|f(data)?sync|pread|pwrite|ftruncate|sysconf|major|kill|register_at_fork|isatty)
    | os\.(O_(DIRECT|CLOEXEC|NOFOLLOW|NONBLOCK)|gete?uid|statvfs)
    """,
    re.VERBOSE,
)


def test_no_other_package_depends_on_the_operating_system() -> None:
    system = Path(memory.__file__).parent
    others = [path for path in system.parents[1].rglob("*.py") if path.parent != system]
    assert len(others) > 300
    found = {str(path): NOT_PORTABLE.search(path.read_text("utf-8")) for path in others}
    assert {name: match[0] for name, match in found.items() if match} == {}
