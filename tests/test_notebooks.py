"""The notebooks run in a real Jupyter kernel, and the joining one survives the loss of its kernel and its disk."""

from __future__ import annotations

import base64
import os
import re
import shutil
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError, DeadKernelError
from nbformat import NotebookNode

import spikemesh
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from testbed.hang import HANG_S, wait_until
from tests.support.budget import TINY_ROUND, TINY_STEP

pytestmark = pytest.mark.long

NOTEBOOKS = Path(__file__).parent.parent / "notebooks"


@pytest.fixture(autouse=True)
def private_jupyter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the developer's kernels and settings, so that the kernel `python3` is this interpreter."""
    for name in ("JUPYTER_DATA_DIR", "IPYTHONDIR"):
        monkeypatch.setenv(name, str(tmp_path / name))
    monkeypatch.delenv("MPLBACKEND", raising=False)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


def make_client(name: str, folder: Path, **parameters: object) -> NotebookClient:
    """Prepare to run a notebook in `folder`, with other values for the variables of its parameters cell."""
    notebook = nbformat.read(NOTEBOOKS / name, as_version=4)
    (cell,) = (cell for cell in notebook.cells if "parameters" in cell.metadata.get("tags", ()))
    for variable, value in parameters.items():
        assert f"{variable} = " in cell.source
        cell.source += f"\n{variable} = {value!r}"
    return NotebookClient(notebook, timeout=int(HANG_S), resources={"metadata": {"path": folder}})


def get_outputs(notebook: NotebookNode) -> list[NotebookNode]:
    return [output for cell in notebook.cells for output in cell.get("outputs", ())]


def get_printed(notebook: NotebookNode) -> str:
    return "".join(output.get("text", "") for output in get_outputs(notebook))


@pytest.mark.parametrize("path", sorted(NOTEBOOKS.glob("*.ipynb")), ids=lambda path: path.name)
def test_notebook_is_valid_has_no_outputs_and_uses_only_the_public_api(path: Path) -> None:
    notebook = nbformat.read(path, as_version=4)
    nbformat.validate(notebook)
    assert not get_outputs(notebook)
    code = "\n".join(cell.source for cell in notebook.cells if cell.cell_type == "code")
    assert set(re.findall(r"\bspikemesh\.(\w+)", code)) <= set(spikemesh.__all__)


def test_training_notebook_learns_and_shows_its_figures(tmp_path: Path) -> None:
    notebook = make_client("train.ipynb", tmp_path, FOLDER="run", PRESET="tiny", TOKENS=10 * TINY_ROUND).execute()

    run = spikemesh.open(tmp_path / "run")
    printed = get_printed(notebook)
    first, *_, last = run.statistics().dataset.loss_curve_nats
    assert last.loss_nats < first.loss_nats
    assert re.search(r"^done, .* 10 updates", printed, re.MULTILINE)
    assert float(re.findall(r"([\d.]+) bits per byte", printed)[0]) < 8
    assert spikemesh.generate(run, "def ", num_bytes=300) in printed
    images = [output.data["image/png"] for output in get_outputs(notebook) if "image/png" in output.get("data", ())]
    assert [base64.b64decode(image)[:4] for image in images] == [b"\x89PNG"] * 2


def test_gpu_notebook_prints_its_report_and_leaves_no_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The parts run in real processes, with the default options apart from the size of the model."""
    folders = {name: tmp_path / name for name in ("TMPDIR", ADMIN_KEYS_VARIABLE)}
    for name, folder in folders.items():
        folder.mkdir()
        monkeypatch.setenv(name, str(folder))
    printed = get_printed(make_client("gpu.ipynb", tmp_path, OPTIONS="--preset tiny").execute())
    _, report, rest = printed.split("```")
    assert report.count("tokens/s") >= 2 and rest == "\nexit code 0\n", printed
    assert not [path for folder in folders.values() for path in folder.rglob("*.key")]


def run_and_signal(client: NotebookClient, number: signal.Signals, when: Callable[[], bool]) -> None:
    """Run a notebook, and send its kernel a signal as soon as `when()` holds."""
    with ThreadPoolExecutor(1) as thread:
        execution = thread.submit(client.execute)
        wait_until(lambda: execution.done() or when(), lambda: get_printed(client.nb))
        assert not execution.done(), execution.exception()
        os.kill(client.km.provisioner.pid, number)
        assert isinstance(execution.exception(), DeadKernelError if number == signal.SIGKILL else CellExecutionError)


def test_joining_notebook_loses_no_published_update(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bucket = tmp_path / "bucket"
    disk = tmp_path / "disk"
    overrides = {"train.inner_steps": 16}
    # The budget must not run out before the last signal, however late that comes.
    admin = spikemesh.create(tmp_path / "admin", preset="tiny", tokens="1B", overrides=overrides, buckets=[bucket])
    ticket = admin.invite("ada")
    monkeypatch.setenv("SPIKEMESH_TICKET", ticket)
    clients = [make_client("join.ipynb", tmp_path, FOLDER=str(disk), BUCKETS=[str(bucket)]) for _ in range(4)]

    def list_uploaded() -> set[str]:
        return {path.name for path in (bucket / admin.id / "updates").glob("?" * 64)}

    def list_updates(folder: Path) -> set[str]:
        return {entry.id for entry in spikemesh.open(folder).log() if entry.state == "merged"}

    def disconnect(client: NotebookClient, number: signal.Signals) -> set[str]:
        """Signal the kernel once it has uploaded three new updates, and return the updates on its disk."""
        known = list_uploaded() | (list_updates(disk) if disk.exists() else set())
        target = len(known) + 3
        run_and_signal(client, number, when=lambda: len(list_uploaded()) >= target)
        return list_updates(disk)

    # The founder's node is offline, so the bucket and the volunteer's disk have the only copies.
    published = disconnect(clients[0], signal.SIGKILL)
    first_key = spikemesh.open(disk).statistics().id
    disconnect(clients[1], signal.SIGKILL)
    assert published < list_uploaded()
    assert {entry.worker for entry in spikemesh.open(disk).log()} == {first_key}

    published = list_uploaded()
    shutil.rmtree(disk)
    after_interrupt = disconnect(clients[2], signal.SIGINT)
    assert published < after_interrupt == list_uploaded()
    assert "stopped with" in get_printed(clients[2].nb)

    shutil.rmtree(disk)
    num_rounds = len(after_interrupt) + 3
    admin.steer(tokens=num_rounds * 16 * TINY_STEP)
    with spikemesh.join(admin, train=False, bind="127.0.0.1:0"):
        printed = get_printed(clients[3].execute())
        wait_until(lambda: admin.statistics().digest in printed.rpartition("updates, digest")[2], admin.statistics)
    assert after_interrupt < list_updates(admin.path) == list_updates(disk)
    assert len({entry.worker for entry in admin.log()}) == 3
    assert len(admin.log()) == num_rounds
    assert not spikemesh.open(disk).statistics().peers
    assert not any(ticket in nbformat.writes(client.nb) for client in clients)
