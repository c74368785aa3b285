"""The calls of the Windows API that the standard library lacks. Import this module only on Windows.

Windows refuses to rename or delete an open file, unless all who have opened it *share delete access*. Python's own
`open` does not, so `open_file` replaces it. Virus scanners and indexers also open new files for a moment, so a refused
call is tried again. docs/design/store.md has the details.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import msvcrt
import os
import signal
import sys
import threading
import time
import winreg
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from ctypes import wintypes
from functools import cache
from pathlib import Path
from typing import Any, TextIO, TypeVar

from spikemesh.utils.system.paths import is_link

assert sys.platform == "win32"  # mypy skips the rest when it checks another system.

Result = TypeVar("Result")

RETRY_S = ContextVar("RETRY_S", default=10.0)
"""How long a call is repeated while another program has its file open."""

CLOSE_WAIT_S = 4.5
"""How long a process delays the closing of its console. Windows ends it after five seconds."""

# Constants from <windows.h>.
ERROR_ACCESS_DENIED = 5
ERROR_SHARING_VIOLATION = 32
ERROR_LOCK_VIOLATION = 33
GENERIC_READ = 0x8000_0000
GENERIC_WRITE = 0x4000_0000
DELETE = 0x1_0000
SHARE_READ_WRITE_DELETE = 0x7
CREATE_NEW = 1
OPEN_EXISTING = 3
OPEN_ALWAYS = 4
FILE_FLAG_BACKUP_SEMANTICS = 0x0200_0000
FILE_FLAG_DELETE_ON_CLOSE = 0x0400_0000
FILE_FLAG_OPEN_REPARSE_POINT = 0x0020_0000
LOCKFILE_FAIL_IMMEDIATELY = 1
LOCKFILE_EXCLUSIVE_LOCK = 2
FSCTL_SET_SPARSE = 0x900C4
CTRL_CLOSE_EVENT = 2
ENABLE_VIRTUAL_TERMINAL_PROCESSING = 0x4
ENABLE_QUICK_EDIT_MODE = 0x40
ENABLE_EXTENDED_FLAGS = 0x80
CURRENT_PROCESS_TOKEN = -4
TOKEN_USER = 1
INVALID_HANDLE = wintypes.HANDLE(-1).value

IN_USE_ERRORS = (ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION)
"""The errors for a file that is open elsewhere. The first one may also mean what it says."""

_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel32.CreateFileW.restype = wintypes.HANDLE
_advapi32 = ctypes.WinDLL("advapi32", use_last_error=True)
_position_locks = [threading.Lock() for _ in range(64)]


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("length", wintypes.DWORD), ("descriptor", wintypes.LPVOID), ("inherit", wintypes.BOOL))


class _Overlapped(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_size_t * 2), ("offset", ctypes.c_uint64), ("event", wintypes.HANDLE))


def _call(function: Any, *arguments: object) -> None:
    """Call a function that returns false if it fails, and raise its error as an `OSError`."""
    if not function(*arguments):
        raise ctypes.WinError(ctypes.get_last_error())


def _get_handle(fd: int) -> wintypes.HANDLE:
    return wintypes.HANDLE(msvcrt.get_osfhandle(fd))


def retry_while_in_use(action: Callable[[], Result]) -> Result:
    """Return `action()`. Repeat it for up to `RETRY_S` while it fails because a file is open elsewhere."""
    deadline_s = time.monotonic() + RETRY_S.get()
    wait_s = 0.001
    while True:
        try:
            return action()
        except OSError as error:
            if error.winerror not in IN_USE_ERRORS or time.monotonic() >= deadline_s:
                raise
        time.sleep(wait_s)
        wait_s = min(2 * wait_s, 0.1)


def open_file(path: Path, flags: int, *, private: bool = False) -> int:
    """Do what `os.open` does on POSIX, for the flags `O_RDONLY`, `O_WRONLY`, `O_RDWR`, `O_CREAT` and `O_EXCL`."""
    access = GENERIC_READ
    if flags & (os.O_WRONLY | os.O_RDWR):
        access |= GENERIC_WRITE
    creation = OPEN_EXISTING
    if flags & os.O_CREAT:
        creation = CREATE_NEW if flags & os.O_EXCL else OPEN_ALWAYS
    return retry_while_in_use(lambda: _create_file(path, access, creation, private=private))


def _create_file(path: Path, access: int, creation: int, options: int = 0, *, private: bool = False) -> int:
    security = ctypes.byref(_get_owner_only_attributes()) if private else None
    handle = _kernel32.CreateFileW(
        os.fspath(path), wintypes.DWORD(access), SHARE_READ_WRITE_DELETE, security, creation, options, None
    )
    if handle != INVALID_HANDLE:
        return msvcrt.open_osfhandle(handle, os.O_BINARY | os.O_NOINHERIT)
    code = ctypes.get_last_error()
    if code == ERROR_ACCESS_DENIED and not options & FILE_FLAG_BACKUP_SEMANTICS and path.is_dir():
        raise OSError(errno.EISDIR, os.strerror(errno.EISDIR), os.fspath(path))
    raise OSError(None, ctypes.FormatError(code).rstrip("."), os.fspath(path), code)


@cache
def _get_owner_only_attributes() -> _SecurityAttributes:
    """Return an access control list that admits only the current user, and inherits nothing from the folder."""
    token = wintypes.HANDLE(CURRENT_PROCESS_TOKEN)
    user = (wintypes.LPVOID * 32)()  # A TOKEN_USER, which starts with the address of the user's id.
    size = wintypes.DWORD()
    _call(_advapi32.GetTokenInformation, token, TOKEN_USER, user, ctypes.sizeof(user), ctypes.byref(size))
    user_id = wintypes.LPWSTR()
    _call(_advapi32.ConvertSidToStringSidW, wintypes.LPVOID(user[0]), ctypes.byref(user_id))

    # In the Security Descriptor Definition Language: a protected list (D:P) that allows (A) full access (FA).
    text = f"D:P(A;;FA;;;{user_id.value})"
    descriptor = wintypes.LPVOID()
    _call(_advapi32.ConvertStringSecurityDescriptorToSecurityDescriptorW, text, 1, ctypes.byref(descriptor), None)
    return _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False)


@contextlib.contextmanager
def seek_exclusively(fd: int, offset: int) -> Iterator[None]:
    """Move a file's position to `offset`, and keep other threads from moving it until the block ends."""
    with _position_locks[fd % len(_position_locks)]:
        os.lseek(fd, offset, os.SEEK_SET)
        yield


def set_size(fd: int, num_bytes: int) -> None:
    """Do what `os.ftruncate` does, which on Windows would slowly write all the new zeros."""
    with seek_exclusively(fd, num_bytes):
        _call(_kernel32.SetEndOfFile, _get_handle(fd))


def make_sparse(fd: int) -> None:
    with contextlib.suppress(OSError):  # FAT has no sparse files.
        size = ctypes.byref(wintypes.DWORD())
        _call(_kernel32.DeviceIoControl, _get_handle(fd), FSCTL_SET_SPARSE, None, 0, None, 0, size, None)


def sync_path(path: Path) -> None:
    """Flush a file or folder, which Windows allows only with write access."""
    if not path.is_dir():
        fd = open_file(path, os.O_RDWR)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)
        return
    with contextlib.suppress(OSError):  # Not every file system can flush a folder, and we may not own it.
        fd = _create_file(path, GENERIC_WRITE, OPEN_EXISTING, FILE_FLAG_BACKUP_SEMANTICS)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)


def remove_file(path: Path, hidden_path: Path) -> None:
    """Free the name of a file now, and have the system delete the data once nobody has it open or mapped.

    A deleted file may keep its name until then, so it is first renamed to `hidden_path`.
    """
    if path.is_dir() and not is_link(path):
        raise OSError(errno.EISDIR, os.strerror(errno.EISDIR), os.fspath(path))
    retry_while_in_use(lambda: path.rename(hidden_path))
    # `DeleteFile` refuses a mapped file, but this way of deleting does not. The last flag admits a link to a folder.
    options = FILE_FLAG_DELETE_ON_CLOSE | FILE_FLAG_OPEN_REPARSE_POINT | FILE_FLAG_BACKUP_SEMANTICS
    os.close(retry_while_in_use(lambda: _create_file(hidden_path, DELETE, OPEN_EXISTING, options)))


def are_long_paths_enabled() -> bool:
    name = r"SYSTEM\CurrentControlSet\Control\FileSystem"
    with contextlib.suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, name) as key:
        value, _ = winreg.QueryValueEx(key, "LongPathsEnabled")
        return bool(value)
    return False


def _get_lock_range() -> tuple[object, ...]:
    """Return the last arguments of `LockFileEx`: one byte far behind the file's end, as a locked byte is unreadable."""
    return 0, 1, 0, ctypes.byref(_Overlapped(offset=1 << 62))


def try_lock(fd: int, *, shared: bool) -> bool:
    flags = LOCKFILE_FAIL_IMMEDIATELY | (0 if shared else LOCKFILE_EXCLUSIVE_LOCK)
    try:
        _call(_kernel32.LockFileEx, _get_handle(fd), flags, *_get_lock_range())
    except OSError as error:
        if error.winerror != ERROR_LOCK_VIOLATION:
            raise
        return False
    return True


def unlock(fd: int) -> None:
    _call(_kernel32.UnlockFileEx, _get_handle(fd), *_get_lock_range())


def count_pipe_bytes(fd: int) -> int:
    """Return how many bytes can be read from a pipe without waiting. Raise `OSError` if it is closed or no pipe."""
    num_bytes = wintypes.DWORD()
    _call(_kernel32.PeekNamedPipe, _get_handle(fd), None, 0, None, ctypes.byref(num_bytes), None)
    return num_bytes.value


def is_console(fd: int) -> bool:
    """Return whether `fd` is a terminal. `os.isatty` would also say so of the null device."""
    return bool(_kernel32.GetConsoleMode(_get_handle(fd), ctypes.byref(wintypes.DWORD())))


def enable_escapes(stream: TextIO) -> bool:
    """Have a console interpret escape sequences instead of showing them. Return False if it cannot, or is none."""
    mode = wintypes.DWORD()
    try:
        console = _get_handle(stream.fileno())
        _call(_kernel32.GetConsoleMode, console, ctypes.byref(mode))
        _call(_kernel32.SetConsoleMode, console, mode.value | ENABLE_VIRTUAL_TERMINAL_PROCESSING)
    except OSError:
        return False
    return True


@ctypes.WINFUNCTYPE(wintypes.BOOL, wintypes.DWORD)  # type: ignore[untyped-decorator]
def _handle_console_event(event: int) -> bool:
    if event != CTRL_CLOSE_EVENT:
        return False  # Python handles Ctrl-C.
    signal.raise_signal(signal.SIGBREAK)
    time.sleep(CLOSE_WAIT_S)  # The process ends when this returns.
    return True


@contextlib.contextmanager
def protect_from_console() -> Iterator[None]:
    """Turn off selecting text by mouse, and delay the closing of the console, until the block ends."""
    with contextlib.ExitStack() as stack:
        _kernel32.SetConsoleCtrlHandler(_handle_console_event, True)
        stack.callback(_kernel32.SetConsoleCtrlHandler, _handle_console_event, False)
        mode = wintypes.DWORD()
        with contextlib.suppress(OSError):  # Standard input is no console.
            console = _get_handle(0)
            _call(_kernel32.GetConsoleMode, console, ctypes.byref(mode))
            _call(_kernel32.SetConsoleMode, console, (mode.value | ENABLE_EXTENDED_FLAGS) & ~ENABLE_QUICK_EDIT_MODE)
            stack.callback(_kernel32.SetConsoleMode, console, mode.value | ENABLE_EXTENDED_FLAGS)
        yield
