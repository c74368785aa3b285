"""The hint of an error fits the user's mistake."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

import spikemesh
from spikemesh.errors import SpikemeshError
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.event_log import log_event, read_events
from spikemesh.run.monitor.statistics import write_statistics
from spikemesh.ui.cli.render.moderation import describe_delivery
from spikemesh.ui.cli.render.node import print_events
from spikemesh.ui.dashboard import write_report
from spikemesh.ui.dashboard.state import StateReader
from spikemesh.utils.files.lock import folder_lock
from spikemesh.utils.units import quote_path
from testbed.volunteers.join import create_fake_run
from tests.checkpoint.files import f32, write_safetensors
from tests.ui.cli.conftest import Run
from tests.ui.demo.statistics import make_statistics


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunFolder:
    """Create the run `runs/ada` in the current directory."""
    monkeypatch.chdir(tmp_path)
    return create_fake_run(tmp_path / "runs" / "ada")


@pytest.mark.parametrize("folder", ["runs/adam", "ada", "runs"])
def test_wrong_folder_leads_to_the_run(run: Run, node: RunFolder, folder: str) -> None:
    for subcommand in ("ticket", "status", "generate"):
        code, _, err = run(subcommand, folder)
        assert code == 3 and f"did you mean {Path('runs/ada')}?" in err and f"init {folder}" not in err


@pytest.mark.parametrize("weights", ["model.safetensors", "model-00001-of-00002.safetensors"])
def test_hugging_face_model_is_not_taken_for_a_run(run: Run, tmp_path: Path, weights: str) -> None:
    write_safetensors(tmp_path / weights, {"wte.weight": f32(1)})
    (tmp_path / "config.json").write_text('{"model_type": "gpt2"}')
    err = run("generate", tmp_path)[2]
    assert ("has no tokenizer.json" in err or "needs transformers" in err) and "spikemesh export" not in err


def test_status_says_what_a_new_pc_waits_for(run: Run, node: RunFolder) -> None:
    log_event(node.path, Notice.warning(Code.WAITING_FOR_INVITE, "its code is 1234", hint="Post it at example.org."))
    with folder_lock(node.path):
        assert "its code is 1234. Post it at example.org." in " ".join(run("status", node.path)[2].split())
        log_event(node.path, Notice.info(Code.DOWNLOADING_INITIAL_WEIGHTS, "downloading"))
        assert "example.org" not in run("status", node.path)[2]


def test_notices_name_the_nodes_folder_unless_they_are_shared(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    node = create_fake_run(tmp_path / "canary run")
    notice = Notice.warning(Code.GUEST_WORK_UNUSED, "work is unused", hint="Run `spikemesh status FOLDER`.")
    hint = f"Run `spikemesh status {quote_path(node.path)}`."
    stats = make_statistics()
    write_statistics(node.path, replace(stats, worker=replace(stats.worker, notices=(notice,)), time_s=time.time()))
    log_event(node.path, notice)

    for json_lines in (False, True):
        with print_events(node, json_lines=json_lines) as show:
            show(notice)
        assert (json.dumps(hint) if json_lines else hint) in capfd.readouterr().out
    assert [event.hint for event in read_events(node.path)] == [hint]
    with folder_lock(node.path):
        state = StateReader(node.path).read()
        write_report(node.path, tmp_path / "report.html", with_sample=False)
    assert state["node"].health.hint == state["events"][0].hint == hint
    assert "canary" not in (tmp_path / "report.html").read_text("utf-8")


def test_status_as_json_has_commands_that_run(run: Run, node: RunFolder) -> None:
    notice = Notice.warning(Code.GUEST_WORK_UNUSED, "work is unused", hint="Run `spikemesh admin members FOLDER`.")
    stats = make_statistics()
    write_statistics(node.path, replace(stats, worker=replace(stats.worker, notices=(notice,))))
    out = run("status", "runs/ada", "--json")[1]
    assert "FOLDER" not in out
    assert run(*json.loads(out)["notices"][0]["hint"].split("`")[1].split()[1:])[0] == 0


@pytest.mark.parametrize("mistake", ["retract abcdef12", "ban abcdef12", "ban --invite nobody", "rollback abcdef12"])
def test_command_in_an_errors_hint_runs(run: Run, node: RunFolder, mistake: str) -> None:
    name, *arguments = mistake.split()
    code, _, err = run("admin", name, "runs/ada", *arguments, "--yes")
    command = re.search("`spikemesh ([^`]*)`", err)[1]
    assert code != 0 and run(*command.replace("'", "").split())[0] == 0


MISTAKES: dict[str, Callable[[spikemesh.Run], object]] = {
    "retract": lambda handle: handle.retract(["abcdef12"]),
    "ban": lambda handle: handle.ban("abcdef12"),
    "ban invite": lambda handle: handle.ban(invite="nobody"),
    "rollback": lambda handle: handle.rollback("abcdef12"),
    "ticket": lambda handle: handle.get_ticket("nobody"),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_error_in_python_names_the_folder(node: RunFolder, mistake: str) -> None:
    with pytest.raises(SpikemeshError) as caught:
        MISTAKES[mistake](spikemesh.open(node.path))
    assert quote_path(node.path) in caught.value.hint and " FOLDER" not in str(caught.value)


def test_rollback_warns_of_lost_training_only_if_the_run_has_other_members(node: RunFolder) -> None:
    stats = make_statistics()
    for has_other_members in (False, True):
        sealing = replace(stats.sealing, has_other_members=has_other_members)
        write_statistics(node.path, replace(stats, sealing=sealing, sealers=(stats.id,)))
        delivery = describe_delivery(SimpleNamespace(is_delivered=False, has_reset=True), node.path)
        assert ("may be lost" in delivery) == has_other_members


def test_mistyped_code_fails_with_a_next_step(run: Run, node: RunFolder) -> None:
    code, _, err = run("admin", "approve", node.path, "A9W7-KBVT-B11N-FPNE")
    assert code != 0 and "copy it again" in " ".join(err.split())


def test_preview_marks_codes_that_no_waiting_pc_has_shown(run: Run, node: RunFolder, tmp_path: Path) -> None:
    (tmp_path / "thread.txt").write_text("VFSE-73AG-K6ZR-JTQG")
    out = run("admin", "approve", node.path, "--file", tmp_path / "thread.txt")[1]
    assert re.search("JTQG +not seen", out) and "no waiting PC has shown 1 code" in out
