"""Read back who may access a file."""

from __future__ import annotations

import ctypes
import re
import sys
from pathlib import Path

# Constants from <windows.h>.
OWNER_AND_DACL = 0x1 | 0x4


def is_private(path: Path) -> bool:
    """Return whether no ordinary user but the current one can read or write a file."""
    if sys.platform != "win32":
        return path.stat().st_mode & 0o777 == 0o600
    advapi32 = ctypes.WinDLL("advapi32")
    descriptor = ctypes.create_string_buffer(4096)
    size = ctypes.c_ulong()
    assert advapi32.GetFileSecurityW(str(path), OWNER_AND_DACL, descriptor, len(descriptor), ctypes.byref(size))
    text = ctypes.c_wchar_p()
    convert = advapi32.ConvertSecurityDescriptorToStringSecurityDescriptorW
    assert convert(descriptor, 1, OWNER_AND_DACL, ctypes.byref(text), None)

    # An entry ends with a group's alias or a user's id. Wine rebuilds the list from the file's mode, and adds SYSTEM.
    admitted = set(re.findall(r"\(A;[^)]*;([^;)]+)\)", text.value or "")) - {"SY"}
    return len(admitted) == 1 and admitted.pop().startswith("S-1-5-21-")
