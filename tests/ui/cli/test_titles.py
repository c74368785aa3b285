"""The users of a public run read only of aggregators, and those of a private run only of sealers."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.health import find_notices
from spikemesh.run.monitor.metrics import list_metrics
from spikemesh.run.monitor.statistics import UnmetDecision
from testbed.simulator.fixtures import peer_id
from testbed.volunteers.join import create_fake_run
from tests.run.moderated import LOOPBACK, set_options
from tests.ui.cli.conftest import Run
from tests.ui.cli.test_membership import short_join  # noqa: F401
from tests.ui.demo.statistics import make_statistics, make_troubled_sealing

pytestmark = pytest.mark.long

OTHER_WORDS = re.compile(r".*(?:sealer|pool).*", re.IGNORECASE)
KEY = peer_id(1).hex()


@pytest.mark.usefixtures("short_join")
def test_commands_of_a_public_run_say_aggregator(tmp_path: Path, text: Path, run: Run) -> None:
    folder = tmp_path / "run"

    def check(*words: str | Path, fails: bool = False) -> str:
        code, out, err = run(*words)
        assert (code != 0) == fails, err
        assert not OTHER_WORDS.findall(out + err)
        return out + err

    check("init", folder, "--preset", "tiny", "--data", text, "--public")
    set_options(folder, LOOPBACK)
    check("join", folder, "--no-train")
    assert re.search("role +aggregator", check("status", folder))
    check("doctor", folder)
    check("plan", "--preset", "tiny", "--public", "--aggregators", "2")

    founder = RunFolder(folder).read_node_id().hex()
    check("admin", "aggregator", folder, founder, fails=True)
    check("admin", "aggregator", folder, founder, "--remove", "--yes", fails=True)
    assert "spikemesh admin aggregator" in check("admin", "sealer", folder, KEY, fails=True)
    check("admin", "aggregator", folder, KEY)
    assert KEY[:10] in check("admin", "members", folder).split("aggregators:")[1]
    check("admin", "aggregator", folder, KEY, "--remove", "--yes")
    assert KEY[:10] not in check("admin", "members", folder).split("aggregators:")[1]
    check("config", folder, "--new-identity")

    for command in ("init", "join", "status", "plan", "doctor", "site", "ticket", "config", "demo"):
        check(command, "--help")
    for command in ("aggregator", "members", "log", "ban", "steer", "sync"):
        check("admin", command, "--help")


@pytest.mark.parametrize("options", [(), ("--remove",)], ids=["add", "remove"])
def test_private_run_has_no_aggregators(tmp_path: Path, run: Run, options: tuple[str, ...]) -> None:
    folder = create_fake_run(tmp_path / "run").path
    code, _, err = run("admin", "aggregator", folder, KEY, "--yes", *options)
    assert code != 0 and "spikemesh admin sealer" in err


@pytest.mark.parametrize("role", ["aggregator", "guest"])
def test_problems_and_metrics_of_a_public_run_say_aggregator(role: str) -> None:
    finding = UnmetDecision(finding="sealer_not_removed", key=KEY)
    sealing = replace(make_troubled_sealing("ada"), findings=(finding,), due_s=60.0)
    stats = replace(make_statistics(), role=role, is_public=True, sealing=sealing, num_waiting=1, stored_bytes=10**10)
    lines = [str(notice) for notice in find_notices(stats)]
    lines += [f"{name} {text}" for name, _, text in list_metrics(stats)]
    output = "\n".join(lines)
    assert "spikemesh admin aggregator" in output
    assert not OTHER_WORDS.findall(output)
