"""A web host on loopback that stands in for the organizer's, for PyPI, for PyTorch's index and for uv's Python."""

from __future__ import annotations

import json
import re
import shutil
import ssl
import subprocess
import tomllib
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from installer.build import PINS
from spikemesh import __version__
from spikemesh.ui.site.installer import pack_archive, write_installer
from spikemesh.ui.site.release import Build, Index, Release
from spikemesh.utils.system.install import CUDA_BUILDS, TORCH_VERSION
from testbed.network.dataset_server import serve_in_thread

ROOT = Path(__file__).parents[2]


@dataclass
class Host:
    folder: Path
    url: str = ""
    requests: list[str] = field(default_factory=list)
    redirects: dict[str, str] = field(default_factory=dict)
    """The URL of the host to which a request is sent on, by the end of its path."""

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
def serve(folder: Path, port: int = 0, certificate: Path | None = None) -> Iterator[Host]:
    """Serve a folder, over HTTPS if there is a result of `write_certificate`."""
    host = Host(folder)
    folder.mkdir(exist_ok=True)

    class Handler(SimpleHTTPRequestHandler):
        def handle(self) -> None:
            with suppress(ConnectionError):  # uv hangs up once it has read a wheel's metadata.
                super().handle()

        def do_GET(self) -> None:
            target = next((url for end, url in host.redirects.items() if self.path.endswith(end)), None)
            if target is None:
                super().do_GET()
                return
            self.send_response(302)
            self.send_header("Location", target + self.path)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_: object) -> None:
            host.requests.append(self.path)

    with ThreadingHTTPServer(("127.0.0.1", port), partial(Handler, directory=folder)) as server:
        host.url = f"http://127.0.0.1:{server.server_port}"
        if certificate is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate, certificate.with_suffix(".key"))
            server.socket = context.wrap_socket(server.socket, server_side=True)
            host.url = host.url.replace("http:", "https:")
        with serve_in_thread(server):
            yield host


def write_certificate(folder: Path) -> Path:
    """Write a certificate for 127.0.0.1 and *.example.test, with its key beside it."""
    path = folder / "host.pem"
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", path.with_suffix(".key")]
    subject = ["-subj", "/CN=127.0.0.1", "-addext", "subjectAltName=IP:127.0.0.1,DNS:*.example.test"]
    subprocess.run(["openssl", "req", "-x509", *key, *subject, "-out", path], check=True, capture_output=True)
    return path


def write_stand_in_release(folder: Path, system: str = "Linux-x86_64", wheel: bytes = b"") -> Path:
    """Write a release whose uv only says that it has been started."""
    archive, parts = pack_archive({"uv": b"#!/bin/sh\necho uv has started\n", "spikemesh.whl": wheel})
    index = Index(__version__, {system: Build(archive, "spikemesh.whl", python="3.12")}, PINS)
    folder.mkdir(parents=True, exist_ok=True)
    write_installer(folder, Release(index, parts))
    return folder


def write_model_wheel(folder: Path, *requirements: str) -> Path:
    path = write_wheel(folder, "mine", "1.0", metadata=[f"Requires-Dist: {line}" for line in requirements])
    with zipfile.ZipFile(path, "a") as wheel:
        wheel.writestr("mine-1.0.dist-info/entry_points.txt", "[spikemesh.families]\nmine = mine:Mine\n")
    return path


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
