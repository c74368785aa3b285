"""Write the static files from which a user installs spikemesh with one command.

A script downloads two archives: its system's, from the release, and a common one with what the run adds.
In `install.sh` and `install.cmd`, this module fills in the words between @ signs.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import math
import tarfile
from collections.abc import Mapping, Sequence
from importlib import resources
from pathlib import Path

import msgspec

from spikemesh.ui.site.packages import NO_PACKAGES, Packages
from spikemesh.ui.site.release import PART_BYTES, Archive, Index, Release
from spikemesh.utils.system.install import ADDITIONS, RELEASE_INDEX


def pack_archive(files: Mapping[str, bytes]) -> tuple[Archive, dict[str, bytes]]:
    """Return an archive of these files, and its parts by name. It records no user, time or folder.

    Every system has `tar`, but not every one has `unzip`.
    """
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = 0o755
            tar.addfile(entry, io.BytesIO(content))
    data = gzip.compress(buffer.getvalue(), compresslevel=4, mtime=0)
    archive = Archive(hashlib.sha256(data).hexdigest(), num_parts=math.ceil(len(data) / PART_BYTES))
    stream = io.BytesIO(data)
    return archive, {name: stream.read(PART_BYTES) for name in archive.part_names}


def write_installer(
    folder: Path, release: Release, packages: Packages = NO_PACKAGES, extras: Sequence[str] = ()
) -> None:
    """Write the installer into an existing folder. Every user also gets `packages` and `extras`."""
    index_json = msgspec.json.encode(release.index)
    pins = packages.pins | release.index.pins
    common, common_parts = pack_archive(
        {
            RELEASE_INDEX: index_json,
            ADDITIONS: msgspec.json.encode({"wheels": list(packages.wheels), "extras": extras}),
            "constraints.txt": "".join(f"{name}=={version}\n" for name, version in pins.items()).encode(),
            **packages.wheels,
        }
    )
    files = {
        RELEASE_INDEX: index_json,
        "install.sh.txt": _render_posix_script(release.index, common),
        "install.cmd.txt": _render_windows_script(release.index, common),
        **release.parts,
        **common_parts,
    }
    for name, content in files.items():
        (folder / name).write_bytes(content)


def _render_posix_script(index: Index, common: Archive) -> bytes:
    lines = []
    for system, build in index.builds.items():
        if not system.startswith("Windows"):
            lines += [
                f"    {system})",
                f"      python={build.python}",
                f"      wheel={build.wheel}",
                f"      sha256={build.archive.sha256}",
                f"      parts='{' '.join(build.archive.part_names)}'",
                "      ;;",
            ]
    text = _fill_template("install.sh", index, lines, common.sha256, " ".join(common.part_names))
    return text.encode()


def _render_windows_script(index: Index, common: Archive) -> bytes:
    def format_urls(archive: Archive) -> str:
        return " ".join(f"%url%/{name}" for name in archive.part_names)

    lines = []
    for system, build in index.builds.items():
        if system.startswith("Windows"):
            lines += [
                f'if "%system%"=="{system}" (',
                f'  set "python={build.python}"',
                f'  set "wheel={build.wheel}"',
                f'  set "sha256={build.archive.sha256}"',
                f'  set "parts={format_urls(build.archive)}"',
                ")",
            ]
    text = _fill_template("install.cmd", index, lines, common.sha256, format_urls(common))
    return text.replace("\n", "\r\n").encode()


def _fill_template(name: str, index: Index, case_lines: Sequence[str], common_sha256: str, common_parts: str) -> str:
    text = resources.files("spikemesh.ui.site").joinpath(name).read_text(encoding="ascii")
    text = text.replace("@CASES@", "\n".join(case_lines))
    text = text.replace("@SYSTEMS@", ", ".join(index.builds))
    text = text.replace("@COMMON_SHA256@", common_sha256)
    return text.replace("@COMMON_PARTS@", common_parts)
