"""Install spikemesh for a volunteer, with the build of torch that suits the machine.

    python install.py WHEEL URL [EXTRA]...

Each archive of a release has this file. `install.sh` or `install.cmd` downloads it from URL into the program's folder,
together with uv, the wheels and `constraints.txt`, and runs it there. It therefore imports only the standard library.
spikemesh itself imports it too, to tell users which torch they need and how to install.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

TORCH_VERSION = "2.13.0"
TORCH_INDEX = "https://download.pytorch.org/whl"
"""The environment variable SPIKEMESH_TORCH_INDEX can name a mirror instead."""
GPU_EXTRAS = ("triton",)
RECORD = "spikemesh-install.json"
"""A file in the environment, with the commands that change this installation, and the release that it has come from."""
RELEASE_INDEX = "release.txt"
ADDITIONS = "additions.json"
"""Lists the further wheels and the extras that the organizer's run needs."""
URL_PATTERN = r"(https://[\w.-]+|http://127\.0\.0\.1)(:\d+)?(/[\w.~/-]*)?"
"""The URLs that are safe to install from, and to put into a shell's command. This is also valid in JavaScript."""
VISUAL_CPP_RUNTIME = "https://aka.ms/vc14/vc_redist.x64.exe"


class Card(NamedTuple):
    """An NVIDIA card, with the major version of its driver, and its compute capability (0 if the driver cannot say)."""

    name: str
    driver: int
    capability: float


class CudaBuild(NamedTuple):
    """A build of torch, with the oldest driver and the range of compute capabilities that it supports."""

    name: str
    min_driver: int
    min_capability: float
    max_capability: float


CUDA_BUILDS = (
    CudaBuild("cu130", min_driver=580, min_capability=7.5, max_capability=float("inf")),  # From GTX 16xx and RTX 20xx.
    CudaBuild("cu126", min_driver=528, min_capability=5.0, max_capability=9.0),  # From GTX 9xx to RTX 40xx.
)
"""The builds of `TORCH_VERSION`, the preferred one first. PyTorch's RELEASE.md lists those of each version."""


def find_card() -> Card | None:
    """Return the newest card that `nvidia-smi` reports, or None if there is no card or no working driver."""
    return max(list_cards(), key=lambda card: card.capability, default=None)


def list_cards() -> list[Card]:
    """Return the cards that `nvidia-smi` reports, in its order."""
    for fields in ("name,driver_version,compute_cap", "name,driver_version"):  # Old drivers refuse the first.
        command = ["nvidia-smi", f"--query-gpu={fields}", "--format=csv,noheader"]
        try:
            output = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=60).stdout
        except (OSError, subprocess.TimeoutExpired):
            return []
        rows = re.findall(r"^([^,\n]+), (\d+)\.[\d.]+(?:, (\d+\.\d+))?$", output, re.MULTILINE)
        if rows:
            return [Card(name, int(driver), float(capability or 0)) for name, driver, capability in rows]
    return []


def choose_cuda_build(card: Card) -> str | None:
    """Return the name of the build of torch for a card, or None if the card or its driver is too old."""
    for build in CUDA_BUILDS:
        if card.driver >= build.min_driver and build.min_capability <= card.capability <= build.max_capability:
            return build.name
    return None


def is_card_too_old(card: Card) -> bool:
    """Return whether torch cannot use a card, even with a new driver."""
    return 0 < card.capability < min(build.min_capability for build in CUDA_BUILDS)


def format_torch_arguments(build: str) -> list[str]:
    """Return the arguments with which pip or uv installs a build of torch, such as "cpu" or "cu130"."""
    index = os.environ.get("SPIKEMESH_TORCH_INDEX", TORCH_INDEX)
    # This is only the page of torch, because the whole index would hide newer versions of other packages on PyPI.
    return [f"torch=={TORCH_VERSION}+{build}", "--find-links", f"{index}/{build}/torch/"]


def check_url(url: str) -> str:
    """Return the URL of an installer without a final slash. Raise `ValueError` unless it matches `URL_PATTERN`."""
    if not re.fullmatch(URL_PATTERN, url, re.ASCII):
        raise ValueError(f"expected https:// and then only letters, digits and . _ ~ / -, got {url!r}")
    return url.rstrip("/")


def format_install_commands(url: str, extras: str = "") -> dict[str, str]:
    """Return the command that installs, upgrades or repairs spikemesh, for "Windows", "Linux" and "macOS".

    The command for Windows works in both cmd and PowerShell.

    Args:
        url: Where a release is served, or the folder `install` of a site.
        extras: The names of further extras, separated by spaces.

    Raises:
        ValueError: The URL is not encrypted, or has characters that mean something to a shell.
    """
    url = check_url(url)
    arguments = f"{url} {extras}".strip()
    # Without --proto-redir, curl would follow a redirect to plain HTTP, where anybody can replace the script.
    download = f"curl -fsSL --proto-redir =https -o install.cmd {url}/install.cmd.txt"
    # The two shells treat inner quotes differently. `cd` needs none, even for a path with spaces.
    windows = rf'cmd /c "cd /d %TEMP% && {download} && .\install.cmd {arguments}"'
    # zsh would expand =https without the quotes.
    download = f"curl -fsSL --proto-redir '=https' {url}/install.sh.txt"
    # A script cannot change the PATH of the terminal that has started it.
    posix = f'{download} | sh -s {arguments} && export PATH="$HOME/.local/bin:$PATH"'
    return {"Windows": windows, "Linux": posix, "macOS": posix}


def install(folder: Path, wheel: str, url: str, extras: Sequence[str]) -> None:
    """Install the wheels in `folder` into an environment there, and put the command `spikemesh` on the PATH."""
    url = check_url(url)
    additions = json.loads((folder / ADDITIONS).read_bytes())
    model_wheels = [f"./{name}" for name in additions["wheels"]]
    extras = [*extras, *additions["extras"]]
    is_windows = sys.platform == "win32"
    uv = folder / "uv"
    environment = folder / "environment"
    python = environment / ("Scripts/python.exe" if is_windows else "bin/python")
    record = environment / RECORD
    if is_windows and _is_running(python):
        sys.exit("Windows cannot replace spikemesh while it runs. Stop each node (`spikemesh stop`), and try again.")
    is_upgrade = record.exists()
    if is_upgrade:
        extras = sorted({*extras, *json.loads(record.read_bytes())["extras"]})

    # On Windows, uv's cache knows a wheel by its path and its time of modification, which is the same in all archives.
    for name in (wheel, *model_wheels):
        (folder / name).touch()

    build = _choose_and_report_build()
    all_extras = ["all", *extras, *(GPU_EXTRAS if build else ())]
    # The name spikemesh is not ours on PyPI, so it is never used without this file.
    packages = [f"spikemesh[{','.join(all_extras)}] @ ./{wheel}", *model_wheels, *_select_torch(build)]
    subprocess.run([uv, "venv", "--quiet", "--allow-existing", "--python", sys.executable, environment], check=True)
    options = ["--reinstall", "--exact", "--only-binary", ":all:", "--constraints", "constraints.txt"]
    subprocess.run([uv, "pip", "install", "--python", python, *options, *packages], cwd=folder, check=True)

    system = "Windows" if is_windows else "Linux"
    facts = {
        "command": format_install_commands(url)[system],
        "add_command": format_install_commands(url, "{extras}")[system],
        "extras": extras,
        "url": url,
        "index": json.loads((folder / RELEASE_INDEX).read_bytes()),
    }
    record.write_text(json.dumps(facts), encoding="utf-8")
    _add_to_path(uv, python.with_name("spikemesh.exe" if is_windows else "spikemesh"))

    print("Checking that torch starts.", flush=True)
    if subprocess.run([python, "-c", "import torch"]).returncode != 0:
        advice = f" It needs Microsoft's Visual C++ runtime. Install that from {VISUAL_CPP_RUNTIME}"
        sys.exit(f"spikemesh is installed, but torch does not start.{advice if is_windows else ''}")
    if is_upgrade:
        print("spikemesh is up to date. If a node is running, stop it and start it again.")
    else:
        print("spikemesh is installed. Join a run with `spikemesh join URL`, or create one with `spikemesh init`.")


def _is_running(program: Path) -> bool:
    """Windows refuses to open a running program for writing."""
    try:
        program.open("r+b").close()
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


def _choose_and_report_build() -> str | None:
    card = find_card()
    if card is None:
        print("Found no NVIDIA card with a driver. Installing torch without CUDA.", flush=True)
        return None
    build = choose_cuda_build(card)
    if build:
        outcome = f"Installing torch for it ({build}), which downloads about 3 GB."
    elif is_card_too_old(card):
        outcome = "torch no longer supports this card, so spikemesh will train on the CPU."
    else:
        outcome = "This driver is too old, so spikemesh will train on the CPU. Update it, and then install again."
    print(f"Found {card.name} with driver {card.driver}. {outcome}", flush=True)
    return build


def _select_torch(cuda_build: str | None) -> list[str]:
    if cuda_build is None and sys.platform != "linux":  # Only on Linux does PyPI's torch come with gigabytes of CUDA.
        return []
    return format_torch_arguments(cuda_build or "cpu")


def _add_to_path(uv: Path, program: Path) -> None:
    if sys.platform == "win32":  # By default, this is the only folder on the PATH that needs no administrator.
        folder = Path(os.environ["LOCALAPPDATA"], "Microsoft", "WindowsApps")
        add = shutil.copyfile
    else:
        folder = Path.home() / ".local" / "bin"
        add = os.symlink
    folder.mkdir(parents=True, exist_ok=True)
    launcher = folder / program.name
    launcher.unlink(missing_ok=True)
    add(program, launcher)

    if folder not in map(Path, os.get_exec_path()):
        # uv edits the shell's startup file or the registry. That fails if it is done already, or the shell is unknown.
        variables = os.environ | {"UV_TOOL_BIN_DIR": str(folder)}
        subprocess.run([uv, "tool", "update-shell"], env=variables, capture_output=True)
        print(f"If a terminal does not find `spikemesh`, open a new one, or add {folder} to your PATH.")
    if (other := shutil.which(program.name)) and not launcher.samefile(other):
        print(f"Another spikemesh is on your PATH: {other}. The new one is {launcher}.")


if __name__ == "__main__":
    try:
        install(Path(__file__).absolute().parent, wheel=sys.argv[1], url=sys.argv[2], extras=sys.argv[3:])
    except ValueError as error:
        sys.exit(f"The installation has failed: {error}")
    except subprocess.CalledProcessError:
        sys.exit("The installation has failed, for the reason above. It is safe to run the same command again.")
