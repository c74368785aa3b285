"""Install spikemesh for a volunteer, with the build of torch that suits the machine.

    python install.py WHEEL URL [EXTRA]...

Each archive of a release has this file. `install.sh` or `install.cmd` downloads it from URL into the program's folder,
together with uv, the wheels and `constraints.txt`, and runs it there. It therefore imports only the standard library.
spikemesh itself imports it too, to tell users which torch they need and how to install.
"""

from __future__ import annotations

import ctypes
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
ROCM_INDEX = "https://stable.repo.amd.com/rocm/whl-next"
"""AMD's own index. PyTorch's builds for ROCm lack Windows, and popular cards such as the RX 6600 and 6700."""
ROCM_BUILD = "rocm10.0.0"
XPU_BUILD = "xpu"
PCI_DEVICES = Path("/sys/bus/pci/devices")
RECORD = "spikemesh-install.json"
"""A file in the environment, with the commands that change this installation, and the release that it has come from."""
RELEASE_INDEX = "release.txt"
ADDITIONS = "additions.json"
"""Lists the further wheels and the extras that the organizer's run needs."""
URL_PATTERN = r"(https://[\w.-]+|http://127\.0\.0\.1)(:\d+)?(/[\w.~/-]*)?"
"""The URLs that are safe to install from, and to put into a shell's command. This is also valid in JavaScript."""
VISUAL_CPP_RUNTIME = "https://aka.ms/vc14/vc_redist.x64.exe"
BLOCKED_BY_POLICY = 4551
"""The error of Windows for a program or library that Smart App Control or a company's policy does not allow."""
CHECK_OPTION = "--check-installation"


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


class Gpu(NamedTuple):
    """A card of any vendor, or integrated graphics.

    Attributes:
        build: The build of torch for it, or None if it cannot be used.
        chip: AMD's name for its architecture. ROCm has a package of kernels for each.
        problem: Why there is no build.
        needs_driver: Whether a new driver would solve that problem.
    """

    vendor: str
    name: str
    build: str | None = None
    chip: str = ""
    problem: str = "spikemesh knows no build of torch for it"
    needs_driver: bool = False
    is_integrated: bool = False


TOO_SLOW = "it is rarely much faster than the CPU, whose memory it shares"
GPUS = {
    "1002:731.": Gpu("AMD", "Radeon RX 5600 or 5700", ROCM_BUILD, "gfx1010"),
    "1002:734.": Gpu("AMD", "Radeon RX 5500", ROCM_BUILD, "gfx1012"),
    "1002:73[ab].": Gpu("AMD", "Radeon RX 6800 or 6900", ROCM_BUILD, "gfx1030"),
    "1002:73[cd].": Gpu("AMD", "Radeon RX 6700", ROCM_BUILD, "gfx1031"),
    "1002:73[ef].": Gpu("AMD", "Radeon RX 6600", ROCM_BUILD, "gfx1032"),
    "1002:74[23].": Gpu("AMD", "Radeon RX 6400 or 6500", ROCM_BUILD, "gfx1034"),
    "1002:74[45].": Gpu("AMD", "Radeon RX 7900", ROCM_BUILD, "gfx1100"),
    "1002:74[67].": Gpu("AMD", "Radeon RX 7700 or 7800", ROCM_BUILD, "gfx1101"),
    "1002:74[89].": Gpu("AMD", "Radeon RX 7600", ROCM_BUILD, "gfx1102"),
    "1002:759.": Gpu("AMD", "Radeon RX 9060", ROCM_BUILD, "gfx1200"),
    "1002:755.": Gpu("AMD", "Radeon RX 9070", ROCM_BUILD, "gfx1201"),
    "1002:[67]...": Gpu("AMD", "AMD card"),
    "1002:....": Gpu("AMD", "integrated AMD GPU", problem=TOO_SLOW, is_integrated=True),
    "8086:56[9ab].": Gpu("Intel", "Intel Arc A-series card", XPU_BUILD),
    "8086:e2[012].": Gpu("Intel", "Intel Arc B-series card", XPU_BUILD),
    "8086:(490|56c|0bd).": Gpu("Intel", "Intel card"),
    "8086:....": Gpu("Intel", "integrated Intel GPU", problem=TOO_SLOW, is_integrated=True),
    "10de:....": Gpu("NVIDIA", "NVIDIA card", problem="nvidia-smi finds no driver for it", needs_driver=True),
}
"""By a pattern for the PCI ID, as in https://pci-ids.ucw.cz. The first match counts.

An ID identifies a chip, so each name also stands for the laptop and workstation cards with that chip.
"""


def list_pci_ids() -> list[str]:
    """Return the vendor and the device of each display adapter, such as "1002:744c". This needs no vendor's driver."""
    if sys.platform == "win32":
        display_class = "{4d36e968-e325-11ce-bfc1-08002be10318}"
        present_in_class = 0x300  # CM_GETIDLIST_FILTER_PRESENT | CM_GETIDLIST_FILTER_CLASS
        names = ctypes.create_unicode_buffer(1 << 16)  # It stays empty if the call fails.
        ctypes.WinDLL("cfgmgr32").CM_Get_Device_ID_ListW(display_class, names, len(names), present_in_class)
        pairs = re.findall(r"pci\\ven_(\w{4})&dev_(\w{4})", "".join(names).lower())
        return [f"{vendor}:{device}" for vendor, device in pairs]
    ids = []
    for path in sorted(PCI_DEVICES.glob("*/uevent")):
        # The classes 0x03xxxx are display adapters.
        if match := re.search(r"^PCI_CLASS=3\w{4}\nPCI_ID=(\S+)", path.read_text(encoding="utf-8"), re.MULTILINE):
            ids.append(match[1].lower())
    return ids


def list_gpus() -> list[Gpu]:
    """Return the machine's GPUs, as far as their PCI IDs describe them."""
    gpus = []
    for pci_id in list_pci_ids():
        matches = [gpu for pattern, gpu in GPUS.items() if re.fullmatch(pattern, pci_id)]
        gpus += matches[:1]
    return gpus


def choose_gpu(card: Card | None) -> Gpu | None:
    """Return the GPU to install torch for, or else the one to give advice about. `card` comes from `find_card`.

    A GPU with a build comes first, and integrated graphics last. Among equals, NVIDIA's comes first.
    """
    gpus = list_gpus()
    if card is not None:
        gpus = [describe_card(card), *(gpu for gpu in gpus if gpu.vendor != "NVIDIA")]
    return min(gpus, key=lambda gpu: (gpu.build is None, gpu.is_integrated, gpu.vendor != "NVIDIA"), default=None)


def describe_card(card: Card) -> Gpu:
    if build := choose_cuda_build(card):
        return Gpu("NVIDIA", card.name, build)
    if is_card_too_old(card):
        return Gpu("NVIDIA", card.name, problem="torch no longer supports it")
    return Gpu("NVIDIA", card.name, problem=f"its driver ({card.driver}) is too old", needs_driver=True)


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


def locate_torch(build: str, chip: str = "") -> tuple[str, str]:
    """Return the requirement for a build of torch, such as "cpu" or "cu130", and the URL of its index."""
    extra = f"[device-{chip}]" if chip else ""
    index = ROCM_INDEX if build == ROCM_BUILD else f"{TORCH_INDEX}/{build}"
    if mirror := os.environ.get("SPIKEMESH_TORCH_INDEX"):
        index = f"{mirror}/{build}"
    return f"torch{extra}=={TORCH_VERSION}+{build}", index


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

    def install_packages(build: str, chip: str = "") -> subprocess.CompletedProcess[bytes]:
        # The builds for ROCm and XPU name their own Triton, if they have one. Our pin would contradict that.
        pins = (folder / "constraints.txt").read_bytes()
        if build in (ROCM_BUILD, XPU_BUILD):
            pins = re.sub(rb"(?m)^triton==.*$", b"", pins)
        (folder / "build-pins.txt").write_bytes(pins)
        all_extras = ["all", *extras, *(["triton"] if build.startswith("cu") else [])]
        # The name spikemesh is not ours on PyPI, so it is never used without this file.
        packages = [f"spikemesh[{','.join(all_extras)}] @ ./{wheel}", *model_wheels, *_select_torch(build, chip)]
        options = ["--reinstall", "--exact", "--only-binary", ":all:", "--constraints", "build-pins.txt"]
        return subprocess.run([uv, "pip", "install", "--python", python, *options, *packages], cwd=folder)

    gpu = choose_gpu(find_card())
    print(_describe_choice(gpu), flush=True)
    subprocess.run([uv, "venv", "--quiet", "--allow-existing", "--python", sys.executable, environment], check=True)
    has_gpu_build = False
    if gpu is not None and gpu.build is not None:
        has_gpu_build = install_packages(gpu.build, gpu.chip).returncode == 0 and not _try_torch(python)
        if not has_gpu_build:
            print(
                f"torch for the {gpu.name} has failed, for the reason above. Installing torch for the CPU.", flush=True
            )
    if not has_gpu_build:
        install_packages("cpu").check_returncode()

    system = "Windows" if is_windows else "Linux"
    facts = {
        "command": format_install_commands(url)[system],
        "add_command": format_install_commands(url, "{extras}")[system],
        "extras": extras,
        "url": url,
        "index": json.loads((folder / RELEASE_INDEX).read_bytes()),
    }
    record.write_text(json.dumps(facts), encoding="utf-8")
    launcher = _add_to_path(uv, python.with_name("spikemesh.exe" if is_windows else "spikemesh"))

    if failure := _try_command("spikemesh", [launcher, CHECK_OPTION]):
        sys.exit(f"spikemesh is installed, but does not start. {advise_on_failure(failure)}")
    if not has_gpu_build and (failure := _try_torch(python)):
        sys.exit(f"spikemesh is installed, but torch does not start. {advise_on_failure(failure)}")
    if gpu is not None and gpu.build is not None and not has_gpu_build:
        print(f"spikemesh will train on the CPU. To try the {gpu.name} again, repeat this command.")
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


def _try_torch(python: Path) -> str:
    return _try_command("torch", [python, "-c", "import torch"])


def _try_command(name: str, command: Sequence[str | Path]) -> str:
    """Run a command once. If it fails, print and return why. Otherwise return an empty string."""
    print(f"Checking that {name} starts.", flush=True)
    try:
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace")
        failure = f"{result.stderr}The exit code is {result.returncode}." if result.returncode else ""
    except OSError as error:
        failure = f"{command[0]}: {error}"
    if failure:
        print(failure, file=sys.stderr, flush=True)
    return failure


def advise_on_failure(failure: str) -> str:
    """Say what keeps a program from starting, given its error message."""
    signs = [f"WinError {BLOCKED_BY_POLICY}", f"os error {BLOCKED_BY_POLICY}", "Application Control policy"]
    if sys.platform == "win32":  # A failed import has only this text, in the user's language.
        signs.append(ctypes.FormatError(BLOCKED_BY_POLICY).rstrip(". "))
    if any(sign in failure for sign in signs):
        return (
            "Windows blocks it, because its files are not signed. The cause is Smart App Control (Windows Security > "
            "App & browser control), or your administrator's policy. spikemesh cannot run while that is on."
        )
    if "WinError 126" in failure or "DLL load failed" in failure:
        return f"It needs Microsoft's Visual C++ runtime. Install that from {VISUAL_CPP_RUNTIME}"
    return "The reason is above."


def _describe_choice(gpu: Gpu | None) -> str:
    if gpu is None:
        return "Found no graphics card. Installing torch for the CPU."
    if gpu.build is not None:
        return f"Installing torch for the {gpu.name} ({gpu.build}), which downloads a few GB."
    fix = " Install the current driver, and then repeat this command." if gpu.needs_driver else ""
    return f"spikemesh will train on the CPU and not on the {gpu.name}, because {gpu.problem}.{fix}"


def _select_torch(build: str, chip: str) -> list[str]:
    """Return the arguments with which uv installs a build of torch."""
    if build == "cpu" and sys.platform != "linux":  # Only on Linux does PyPI's torch come with gigabytes of CUDA.
        return []
    requirement, index = locate_torch(build, chip)
    if build not in (ROCM_BUILD, XPU_BUILD):
        # This is only the page of torch, because the whole index would hide newer versions of other packages on PyPI.
        return [requirement, "--find-links", f"{index}/torch/"]
    # These builds need further packages from their index. With this strategy, uv takes a package from PyPI only if that
    # index has no suitable version. AMD's small package `rocm` has no wheel, but needs no compiler.
    return [requirement, "--index", index, "--index-strategy", "unsafe-first-match", "--no-binary", "rocm"]


def _add_to_path(uv: Path, program: Path) -> Path:
    """Return the link or copy that the user will start."""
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
    return launcher


if __name__ == "__main__":
    try:
        install(Path(__file__).absolute().parent, wheel=sys.argv[1], url=sys.argv[2], extras=sys.argv[3:])
    except ValueError as error:
        sys.exit(f"The installation has failed: {error}")
    except OSError as error:
        sys.exit(f"The installation has failed: {error}\n{advise_on_failure(str(error))}")
    except subprocess.CalledProcessError:
        sys.exit("The installation has failed, for the reason above. It is safe to run the same command again.")
