"""Arguments in advice survive the system's shell."""

from __future__ import annotations

import json
import subprocess
import sys

from spikemesh.utils.system.terminal import quote_argument
from testbed.hang import HANG_S

ARGUMENTS = ["x", "", "a b", "Zoë Ω", "C:\\runs\\a", "C:\\my runs\\", "it's", "a&b", "(x86)", "a^b", "a;b,c=d", "5%"]


def test_quoted_arguments_reach_a_program_unchanged() -> None:
    words = [sys.executable, "-S", "-c", "import json, sys; print(json.dumps(sys.argv[1:]))", *ARGUMENTS]
    command = " ".join(map(quote_argument, words))
    result = subprocess.run(command, shell=True, capture_output=True, check=True, timeout=HANG_S)
    assert json.loads(result.stdout) == ARGUMENTS
