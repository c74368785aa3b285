"""A web host on loopback that stands in for the organizer's, for PyPI, for PyTorch's index and for uv's Python."""

from __future__ import annotations

import json
import re
import shutil
import threading
import tomllib
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from spikemesh.utils.system.install import CUDA_BUILDS, TORCH_VERSION

ROOT = Path(__file__).parents[2]
PINS = dict(re.findall(r"^([\w-]+)==(\S+)$", (ROOT / "constraints.txt").read_text(), re.MULTILINE))


@dataclass
class Host:
    folder: Path
    url: str = ""
    requests: list[str] = field(default_factory=list)

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables that send all of the installer's other downloads here."""
        return {
            "UV_DEFAULT_INDEX": f"{self.url}/pypi",
            "UV_PYTHON_DOWNLOADS_JSON_URL": f"{self.url}/python.json",
            "SPIKEMESH_TORCH_INDEX": f"{self.url}/pytorch",
        }

    def add_package(self, wheel: Path) -> None:
        """Move a wheel to PyPI, or to PyTorch's index if its version names a build. A folder's listing is its page."""
        name, version, *_ = wheel.name.split("-")
        build = version.partition("+")[2]
        page = self.folder / (f"pytorch/{build}" if build else "pypi") / re.sub(r"[_.]", "-", name.lower())
        page.mkdir(parents=True, exist_ok=True)
        shutil.move(wheel, page / wheel.name)

    def add_python(self, folder: Path, version: str, system: str) -> None:
        """Offer the Python in `folder`, which must be called "python", as uv's only download for a system."""
        shutil.make_archive(str(self.folder / f"python-{system}"), "tar", folder.parent, folder.name)
        major, minor, patch = map(int, version.split("."))
        libc = "gnu" if system == "linux" else "none"
        entry = {"name": "cpython", "major": major, "minor": minor, "patch": patch}
        entry |= {"url": f"{self.url}/python-{system}.tar", "os": system, "arch": {"family": "x86_64"}, "libc": libc}
        index = self.folder / "python.json"
        entries = json.loads(index.read_text()) if index.exists() else {}
        entries[f"cpython-{version}-{system}-x86_64-{libc}"] = entry
        index.write_text(json.dumps(entries))

    def add_stand_ins(self) -> None:
        """Offer empty packages in place of torch's builds and a GPU's extras, and a stranger's spikemesh on PyPI."""
        packages = [(name, PINS[name]) for name in ("torch", "triton", "triton-windows", "s3fs")]
        packages += [("torch", f"{TORCH_VERSION}+{name}") for name in ("cpu", *(build.name for build in CUDA_BUILDS))]
        for name, version in (*packages, ("spikemesh", "99")):
            self.add_package(write_wheel(self.folder, name, version))


@contextmanager
def serve(folder: Path, port: int = 0) -> Iterator[Host]:
    host = Host(folder)
    folder.mkdir(exist_ok=True)

    class Handler(SimpleHTTPRequestHandler):
        def handle(self) -> None:
            with suppress(ConnectionError):  # uv hangs up once it has read a wheel's metadata.
                super().handle()

        def log_message(self, *_: object) -> None:
            host.requests.append(self.path)

    with ThreadingHTTPServer(("127.0.0.1", port), partial(Handler, directory=folder)) as server:
        host.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield host
        finally:
            server.shutdown()


def write_wheel(
    folder: Path, name: str, version: str, *, tag: str = "py3-none-any", code: str = "", metadata: Sequence[str] = ()
) -> Path:
    """Write a wheel with one module. If that has `code`, its function `main` is also a command."""
    module = name.replace("-", "_")
    info = f"{module}-{version}.dist-info"
    path = folder / f"{module}-{version}-{tag}.whl"
    header = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(f"{module}.py", code)
        wheel.writestr(f"{info}/METADATA", "\n".join([*header, *metadata]))
        wheel.writestr(f"{info}/WHEEL", f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n")
        if code:
            wheel.writestr(f"{info}/entry_points.txt", f"[console_scripts]\n{name} = {module}:main\n")
        wheel.writestr(f"{info}/RECORD", "".join(f"{file},,\n" for file in (*wheel.namelist(), f"{info}/RECORD")))
    return path


def write_stand_in_spikemesh(folder: Path, tag: str = "py3-none-any", label: str = "first") -> Path:
    """Write a spikemesh that prints `label` and the installed packages, as JSON, and then waits for its input to end.

    It has some of the real extras, and `all` refers to `train` by the name spikemesh, as the real one does.
    """
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    extras = {"all": ["spikemesh[train]"], "train": ["torch"]} | {name: extras[name] for name in ("triton", "s3")}
    metadata = [f"Provides-Extra: {extra}" for extra in extras]
    for extra, requirements in extras.items():
        for requirement in requirements:
            joint = " and" if ";" in requirement else ";"
            metadata.append(f"Requires-Dist: {requirement}{joint} extra == '{extra}'")
    code = f"""
import json, sys
from importlib.metadata import distributions

def main():
    packages = {{package.name: package.version for package in distributions()}}
    print(json.dumps(packages | {{"spikemesh": {label!r}}}), flush=True)
    sys.stdin.read()
"""
    return write_wheel(folder, "spikemesh", "2.0", tag=tag, code=code, metadata=metadata)
