"""Try the two commands as a new user would, and check that they lead to a merged update.

    python -m testbed.installer.new_user WHEEL FOLDER

This is for Linux on x86-64, and `.ci/smoke` runs it. The user has neither Python nor a compiler, and a home folder with
a space and non-ASCII letters. All of the user's downloads come from loopback, and pip must find torch for the CPU.
`tests/windows` does the same under Wine.

The user then organizes a public run of `examples/spiking_experts`, from a PyTorch checkpoint with its own tokenizer.
Three guests continue it with a larger penalty on the firing rate. They have only the two commands of its page.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from uv import find_uv_bin

import spikemesh
from installer.build import choose_wheels
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import get_public_ticket
from spikemesh.utils.system.install import format_install_commands
from testbed.hang import HANG_S, wait_until
from testbed.installer.host import ROOT, Host, serve
from testbed.spiking_experts import EXAMPLE, MODEL, measure_firing_rate, pretrain

NUM_GUESTS = 3
PROGRAMS = "sh", "curl", "uname", "mkdir", "sha256sum", "tar", "gzip"
JOIN_OPTIONS = "--bind 127.0.0.1:0"
"""The only option that a real user would not pass."""


def link_programs(folder: Path) -> None:
    """Give the user only the programs that the installer needs."""
    for name in PROGRAMS:
        (folder / name).symlink_to(shutil.which(name))


def publish(host: Host, wheel: Path) -> str:
    """Build a release of one wheel, and return its URL."""
    folder = host.folder / "release"
    folder.mkdir(exist_ok=True)
    shutil.copy(wheel, folder)
    subprocess.run([sys.executable, ROOT / "installer/build.py", folder], check=True)
    return f"{host.url}/release"


def copy_dependencies(host: Host, wheel: Path, python: str, uv_platform: str, pip_platforms: list[str]) -> None:
    """Put the pinned dependencies of `wheel` and the example on the host. Only uv can list another system's."""
    with tempfile.TemporaryDirectory() as folder:
        constraints = ["--constraint", ROOT / "constraints.txt"]
        download = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--dest", folder, *constraints]
        download += ["--python-version", python, *(f"--platform={platform}" for platform in pip_platforms)]
        subprocess.run([*download, "torch"], check=True)
        resolve = [find_uv_bin(), "pip", "compile", "-", "--quiet", "--no-header", "--no-annotate", *constraints]
        resolve += ["--python-version", python, "--python-platform", uv_platform, "--find-links", folder]
        packages = [f"{wheel.absolute()}[all]", "snntorch", "hatchling"]
        lines = subprocess.check_output(resolve, input="\n".join(packages), text=True).splitlines()
        pins = [line for line in lines if "==" in line and not line.startswith("torch==")]
        assert not any(pin.startswith("triton==") for pin in pins), "pip has found torch for CUDA instead of the CPU"
        subprocess.run([*download, *pins], check=True)
        for path in Path(folder).iterdir():
            host.add_package(path)


def offer_linux_downloads(host: Host, wheel: Path, python: str) -> None:
    """Put that version of Python for Linux on the host, and the dependencies of `wheel`."""
    platforms = ["manylinux2014_x86_64", *(f"manylinux_2_{minor}_x86_64" for minor in range(17, 35))]
    copy_dependencies(host, wheel, python, "x86_64-manylinux_2_40", platforms)
    with tempfile.TemporaryDirectory() as folder:
        prefix = Path(folder, "python")
        create = ["micromamba", "create", "--quiet", "--yes", "--channel", "conda-forge", "--prefix", prefix]
        subprocess.run([*create, f"python={python}"], check=True)
        (package,) = (prefix / "conda-meta").glob("python-3*.json")
        host.add_python(prefix, json.loads(package.read_text())["version"], "linux")


@contextmanager
def run_organizer(
    path: Path,
    options: Sequence[str | Path] = ("--preset", "tiny"),
    user: dict[str, str] | None = None,
    package: Path | None = None,
) -> Iterator[RunFolder]:
    """Create a run, and keep its founder running. It does not train, so every update is somebody else's.

    With the variables of a `user`, this runs that user's installation instead of this script's.
    """
    program = [sys.executable, "-m", "spikemesh"] if user is None else [f"{user['HOME']}/.local/bin/spikemesh"]
    variables = (user or os.environ) | {"SPIKEMESH_PUBLIC_RELAYS": "none", "SPIKEMESH_ADMIN_KEYS": f"{path}-keys"}
    variables["SPIKEMESH_FAMILIES"] = f"{path}-families"
    subprocess.run([*program, "init", path, *options], env=variables, check=True)
    if package is not None:
        subprocess.run([*program, "site", path, "--package", package], env=variables, check=True)
    command = [*program, "join", path, "--no-train", "--exit-on-eof", *JOIN_OPTIONS.split()]
    folder = RunFolder(path)
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL):
        wait_until(folder.ticket_path.exists, lambda: "the organizer's ticket")
        yield folder


def wait_for_update(organizer: RunFolder, terminal: subprocess.Popen[bytes]) -> None:
    def has_update() -> bool:
        assert terminal.poll() is None, f"the user's commands have ended with code {terminal.returncode}"
        statistics = organizer.read_statistics()
        return statistics is not None and statistics.num_updates > 0

    wait_until(has_update, lambda: "the new user's update")


@contextmanager
def open_terminal(typed: str, variables: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    command = ["/bin/bash", "-c", typed]
    home = variables["HOME"]
    terminal = subprocess.Popen(command, cwd=home, env=variables, stdin=subprocess.DEVNULL, start_new_session=True)
    try:
        yield terminal
    finally:
        with suppress(ProcessLookupError):
            os.killpg(terminal.pid, signal.SIGTERM)
        terminal.wait(HANG_S)


def train_example(work: Path, host: Host, variables: dict[str, str]) -> None:
    """Let guests train the example. They share one installation from the site, but each has an empty home folder."""
    program = Path(variables["HOME"], ".local/share/spikemesh/program")
    add_dependency = ["./uv", "pip", "install", "--python", "environment", "-c", "constraints.txt", "snntorch"]
    subprocess.run(add_dependency, cwd=program, env=variables, check=True)
    site = host.folder / "site"
    checkpoint, tokenizer = pretrain(work / "pretrained")
    options = ["--public", "--model", MODEL, "--from", checkpoint, "--tokenizer", tokenizer, "--tokens", "1B"]
    options += ["--open", "--set", "model.rate_weight=1", "--set", "outer.round_s=10"]
    site.mkdir()
    (work / "public-site").symlink_to(site)
    with run_organizer(work / "public", options, variables, EXAMPLE) as organizer, ExitStack() as stack:
        os.environ["SPIKEMESH_FAMILIES"] = f"{organizer.path}-families"
        first_rate = measure_firing_rate(organizer.path)
        # Without relays, the site's ticket needs the address that the node has just got.
        wait_until(lambda: (site / "ticket.txt").read_text().strip() == get_public_ticket(organizer), lambda: site)
        volunteer = work / "volunteer"
        volunteer.mkdir()
        variables = variables | {"HOME": str(volunteer)}
        with open_terminal(format_install_commands(f"{host.url}/site/install")["Linux"], variables) as terminal:
            assert terminal.wait() == 0
        variables["PATH"] = f"{volunteer}/.local/bin"
        typed = f"spikemesh join {host.url}/site/ {JOIN_OPTIONS}"
        terminals = []
        for index in range(NUM_GUESTS):
            home = work / f"guest-{index}"
            home.mkdir()
            terminals.append(stack.enter_context(open_terminal(typed, variables | {"HOME": str(home)})))
        run = spikemesh.open(organizer.path)

        def check_terminals() -> None:
            assert all(terminal.poll() is None for terminal in terminals), "a guest's command has ended"
            assert organizer.is_running, "the organizer's node has ended"
            time.sleep(1)  # Leave the CPU to the guests.

        def have_all_trained() -> bool:
            guests = [member for member in run.members().members if member.role == "guest" and member.num_updates]
            return len(guests) == NUM_GUESTS

        def have_all_finished() -> bool:
            scored = [point.digest for point in run.validation_curve() if point.num_tokens >= budget]
            folders = [organizer, *map(RunFolder, work.glob("guest-*/.local/share/spikemesh/nodes/*"))]
            digests = [statistics.digest for folder in folders if (statistics := folder.read_statistics())]
            return bool(scored) and digests == scored[-1:] * (1 + NUM_GUESTS)

        # Only now does the run get its real budget, which a fast guest could otherwise have spent alone.
        wait_until(have_all_trained, run.members, check_terminals)
        os.environ["SPIKEMESH_ADMIN_KEYS"] = f"{organizer.path}-keys"
        deadline_s = time.monotonic() + HANG_S
        while True:  # Rounds are timed, so the tokens that it takes to beat the first one depend on the machine.
            budget = run.settings().num_tokens + 50_000
            run.steer(tokens=budget)
            wait_until(have_all_finished, run.statistics, check_terminals)
            first, *_, last = (point.bits_per_byte for point in run.validation_curve())
            last_rate = measure_firing_rate(organizer.path)
            has_learned = last < first and last_rate < 0.9 * first_rate
            if has_learned or time.monotonic() > deadline_s:
                break
    assert has_learned, (first, last, first_rate, last_rate)
    print(f"The guests have the same digest, and took the loss from {first:.2f} to {last:.2f} bpb.")  # noqa: T201
    print(f"The firing rate has gone from {first_rate:.1%} to {last_rate:.1%}.")  # noqa: T201


def main(wheel: Path, work: Path) -> None:
    home = work / "Zoë Ω"
    programs = work / "bin"
    home.mkdir(parents=True)
    programs.mkdir()
    link_programs(programs)

    with serve(work / "host") as host:
        url = publish(host, wheel)
        (python,) = (chosen.python for chosen in choose_wheels(host.folder / "release").values())
        offer_linux_downloads(host, wheel, python)

        variables = {"HOME": str(home), "PATH": str(programs), "SHELL": "/bin/bash", "LANG": "C.UTF-8"}
        variables |= {"SPIKEMESH_PUBLIC_RELAYS": "none", "SPIKEMESH_POWER": "mains", "OMP_NUM_THREADS": "1"}
        variables |= host.variables
        with run_organizer(work / "run") as organizer:
            ticket = organizer.ticket_path.read_text().strip()
            typed = f"{format_install_commands(url)['Linux']}\nspikemesh join {ticket} {JOIN_OPTIONS}"
            with open_terminal(typed, variables) as terminal:
                wait_for_update(organizer, terminal)
        print("The two commands have led to a merged update.")  # noqa: T201
        train_example(work, host, variables)
    assert not [path for path in host.requests if path.startswith(("/pypi/spikemesh", "/pypi/spiking"))]


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]).absolute())
