"""Every verb that has to do with a model works for every family: from a new run to a merged file and its text.

The demo does in test_swarm.py, and what is simulated are nodes without a model.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from spikemesh.demo.processes import Processes, VolunteerProcess, agree
from spikemesh.models import FAMILIES
from spikemesh.run.folder import RunFolder
from tests.cli.conftest import Run
from tests.volunteers.crew import until


@pytest.mark.parametrize("family", FAMILIES)
def test_a_model_goes_through_all_verbs(
    run: Run, text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str
) -> None:
    monkeypatch.setenv("SPIKEMESH_CACHE", str(tmp_path / "cache"))

    def done(*arguments: str | Path) -> str:
        code, out, err = run(*arguments)
        assert code == 0, (arguments, err)
        return out

    folders, models = [tmp_path / name for name in ("one", "two")], []
    for seed, folder in enumerate(folders):
        settings = ("--set", f"model.family={family}", "--rounds", "2", "--seed", str(seed))
        done("init", folder, "--preset", "tiny", "--data", text, *settings)
        with Processes([VolunteerProcess(RunFolder(folder), ["--data", str(text), "--bind", "127.0.0.1:0"])]) as alone:
            (volunteer,) = alone
            volunteer.start(str(folder))
            until(lambda alone=volunteer: agree([alone.statistics()]), [volunteer])
        models.append(folder / "model.safetensors")
        assert "training this takes about" in done("doctor", folder, "--bind", "127.0.0.1:0")
        assert json.loads(done("status", folder, "--json"))["volunteer"]["state"] == "done"
        assert done("generate", folder, "--prompt", "def ", "--length", "9").startswith("def ")

    picture = tmp_path / f"{family}.svg"
    assert "from here on, the model writes" in done("watch", folders[0], "--length", "3")
    assert str(picture) in done("watch", models[1], "--length", "3", "-o", picture)
    assert run("watch", models[1], "-o", picture)[0] == 11 and picture.read_text().endswith("</svg>\n")

    exported, merged = tmp_path / "exported.safetensors", tmp_path / "merged.safetensors"
    done("export", folders[0], "-o", exported)
    done("merge", exported, models[1], "-o", merged)
    done("verify", merged)
    assert str(exported) in done("inspect", merged)
    calibrated = tmp_path / "calibrated.safetensors"
    done("merge", exported, models[1], "-o", calibrated, "--calibrate", text)
    never = tmp_path / "never.safetensors"
    for options in ("--dtype bf16", "--rule sum --weight 2 --weight -1"):
        assert run("merge", exported, models[1], "-o", never, "--calibrate", text, *options.split())[0] == 2
    assert "was calibrated" in run("merge", "--again", calibrated, "-o", never)[2] and not [*tmp_path.glob("never*")]
    texts = {done("generate", model, "--length", "40", "--temperature", "0") for model in (merged, calibrated)}
    assert all(len(written) > 20 for written in texts)

    nir = tmp_path / "model.nir"
    code, _, err = run("export", folders[0], "-o", nir, "--format", "nir")
    assert nir.exists() == (code == 0)
    assert code == 0 or "NIR has no nodes for" in err

    done("init", tmp_path / "next", "--from", folders[0])
