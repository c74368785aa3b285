"""Tests of `spikemesh doctor --bench`, and of refusing a model that does not fit before anything is downloaded."""

from __future__ import annotations

import getpass
import io
import json
import math
import signal
import socket
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
import torch

from spikemesh.errors import InsufficientMemory, SpikemeshError
from spikemesh.lm.presets import Preset, load_preset
from spikemesh.lm.registry import FAMILIES_VARIABLE
from spikemesh.lm.train.losses import cross_entropy
from spikemesh.models.benchmark import StepTimes, extrapolate_round
from spikemesh.models.spiking.layers import BlockSparseLinear
from spikemesh.models.spiking.layers.fused.trial import FusedOp
from spikemesh.models.spiking.model import SpikingLM
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.commands.doctor import bench, bench_parts, bench_process, bench_public, command
from spikemesh.ui.cli.commands.doctor.bench_process import Channel, Options, Request
from spikemesh.ui.cli.commands.doctor.bench_report import Report, Row, anonymize
from spikemesh.utils.progress import SILENT
from spikemesh.utils.system.process import HANGUP_SIGNAL
from testbed.machine import IS_WINDOWS
from tests.lm.plan.test_planner import BIGRAMS
from tests.support.library import list_one_module
from tests.ui.cli.conftest import Run

AddRow = Callable[[Row], None]

DEFAULTS = Options(preset=None, device="auto", precision="auto", micro_batch=0, num_steps=1)

PRESET = """
[model]
vocab_size = 400
d_model = 64
d_ff = 128
density = 0.25
[train]
batch_size = 4
seq_len = 32
"""


@pytest.fixture
def preset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr("spikemesh.lm.data.sources.list_standard_library", list_one_module)
    (tmp_path / "blocks.toml").write_text(PRESET)
    return str(tmp_path / "blocks.toml")


def run_here(request: Request, add_row: AddRow, *_: object) -> None:
    """Like `run_in_process`, but in this process, so that a test's patches apply."""
    pipe = io.BytesIO()
    bench_parts.run_part(request, Channel(pipe))
    for line in pipe.getvalue().splitlines():
        bench_process._handle_line(line, request.title, add_row, SILENT)


@pytest.fixture
def run_bench(preset: str, run: Run, monkeypatch: pytest.MonkeyPatch) -> Callable[..., dict[str, Any]]:
    """Return a function that runs all parts in this process, and returns the JSON report."""
    monkeypatch.setattr(bench, "run_in_process", run_here)
    monkeypatch.setattr(command, "NUM_TIMED_STEPS", 2)
    connect = socket.socket.connect

    def connect_locally(self: socket.socket, address: tuple[str, int]) -> None:
        if not IS_WINDOWS or address[0] != "127.0.0.1":  # There, an event loop wakes itself through a TCP connection.
            pytest.fail(f"connected to {address}")
        connect(self, address)

    monkeypatch.setattr(socket.socket, "connect", connect_locally)

    def call(*options: str) -> dict[str, Any]:
        code, out, _ = run("doctor", "--bench", "--preset", preset, "--json", *options)
        report: dict[str, Any] = json.loads(out)
        assert code == (0 if report["ok"] else 1)
        return report

    return call


@pytest.mark.long
@pytest.mark.parametrize("in_background", [False, True])
def test_bench_reports_speed_memory_agreement_and_a_round(
    run_bench: Callable[..., dict[str, Any]], monkeypatch: pytest.MonkeyPatch, in_background: bool
) -> None:
    if in_background:  # This is how a CUDA device publishes.
        monkeypatch.setattr("spikemesh.lm.train.trainer.FOREGROUND_DEVICES", ())
    report = run_bench("--set=precision=fp16", "--set=micro-batch=2")
    assert report["ok"], report
    speed = report["plain_speed"]
    assert speed["peak_bytes"] > speed["estimated_bytes"] > 0
    bytes_per_token = speed["bytes_per_s"] / speed["tokens_per_s"]
    assert bytes_per_token == pytest.approx(report["tokenizer"]["bytes_per_token"], rel=0.4)
    # An untrained model needs 8.6 bits for each of its 400 tokens, and the copy head saves a little.
    assert 0.5 < speed["first_loss_bpb"] * bytes_per_token / math.log2(400) < 1.4
    assert report["plain_fp16"]["error"] > 0 and "plain_fp32" not in report

    whole = report["round_speed"]
    assert whole["plan"] == speed["plan"] and (whole["plan"]["precision"], whole["plan"]["micro_batch"]) == ("fp16", 2)
    assert whole["waiting_s"] > 0 and whole["waiting_s"] + whole["evaluation_s"] < whole["round_s"]
    assert 0 < whole["evaluation_s"] < whole["publishing_s"]
    if not in_background:
        assert whole["publishing_s"] <= whole["waiting_s"] + whole["evaluation_s"]


@pytest.mark.long
@pytest.mark.usefixtures("run_bench")
def test_init_bench_and_plan_work_for_a_model_file(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(FAMILIES_VARIABLE, str(tmp_path / "organizer"))
    Path("bigrams.py").write_text(BIGRAMS)
    options = "--model", "bigrams.py", "--set", "model.vocab_size=300", "--set", "outer.round_s=60"
    _, out, _ = run("init", "run", "--public", *options)
    assert "the model has 90,000 parameters" in out
    plan = f"plan --public --workers GUESTS --tokens-per-s SPEED {' '.join(options)}"
    doctor = f"doctor --bench {' '.join(options)}"

    monkeypatch.setenv(FAMILIES_VARIABLE, str(tmp_path / "guest"))
    report = json.loads(run(*doctor.split(), "--json")[1])
    assert report["ok"] and "90,000 parameters" in report["preset"], report
    assert not (tmp_path / "guest").exists()
    plan = plan.replace("GUESTS", "3").replace("SPEED", str(report["round_speed"]["tokens_per_s"]))
    assert "90,000 parameters, 3 guests" in run(*plan.split())[1]


def test_round_is_extrapolated_from_the_ordinary_steps_and_those_during_publishing() -> None:
    first = StepTimes(waiting_s=50, evaluation_s=50, training_s=50)
    ordinary = StepTimes(waiting_s=0.25, evaluation_s=0, training_s=1)
    publishing = StepTimes(waiting_s=3, evaluation_s=2, training_s=1.5)
    total = extrapolate_round([first, ordinary, ordinary, publishing, publishing], 3, 10)
    assert total == StepTimes(waiting_s=8 * 0.25 + 2 * 3, evaluation_s=2 * 2, training_s=8 * 1 + 2 * 1.5)
    assert extrapolate_round([first, publishing], 1, 1) == publishing


@pytest.mark.long
def test_bench_fails_if_the_device_computes_a_wrong_gradient(
    run_bench: Callable[..., dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    forward = BlockSparseLinear.forward

    def faulty(self: BlockSparseLinear, *inputs: torch.Tensor) -> torch.Tensor:
        y = forward(self, *inputs)
        is_w_in = self.weight.shape == (4, 64, 256)  # That of the small model which is compared.
        is_faulty = is_w_in and y.dtype != torch.float32
        return y.detach() + 0 * y if is_faulty else y

    monkeypatch.setattr(BlockSparseLinear, "forward", faulty)
    report = run_bench("--set=precision=fp16")
    assert not report["ok"] and "--set precision=fp32" in report["plain_fp16_failed"]
    assert report["plain_speed"]["tokens_per_s"] > 0 and report["round_speed"]["tokens_per_s"] > 0


@pytest.mark.long
def test_fused_part_is_compared_and_timed_or_says_why_not(
    preset: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The CPU pretends to have fused kernels."""
    options = msgspec.structs.replace(DEFAULTS, preset=preset, device="cpu", precision="fp16")
    run_here(Request(part="setup", folder=str(tmp_path), options=options), lambda _: None)

    def run_fused_part() -> dict[str, Any]:
        report = Report()
        run_here(Request(part="fused", folder=str(tmp_path), options=options), report.add)
        return report.to_json()

    def crash(*_: object) -> None:
        raise RuntimeError("an illegal memory access")

    assert run_fused_part().keys() == {"ok", "fused_kernels", "warnings"}
    for module in ("models.spiking.model.fused_check", "ui.cli.commands.doctor.bench_parts"):
        monkeypatch.setattr(f"spikemesh.{module}.explain_unsupported", lambda *_: None)
    broken = dict.fromkeys(FusedOp, "no compiler")
    monkeypatch.setattr("spikemesh.models.spiking.model.fused_check.find_broken_ops", lambda *_: broken)
    assert "no compiler" in run_fused_part()["fused_failed"]

    broken = {FusedOp.INPUT_NEURONS: "wrong result"}

    def compute_nats(model: Any, tokens: Any, targets: Any, state: Any) -> Any:
        logits, state = model(tokens, state)
        return cross_entropy(logits, targets), state

    monkeypatch.setattr(SpikingLM, "compute_nats", compute_nats, raising=False)
    monkeypatch.setattr("spikemesh.models.spiking.model.FusedModel", lambda model, *_: model)
    report = run_fused_part()
    assert report["ok"] and report["fused_speed"]["plan"]["fused"] and report["fused_fp16"]["error"] > 0
    assert "except the input neurons (wrong result)" in report["fused_kernels"]

    monkeypatch.setattr("spikemesh.models.spiking.model.FusedModel", crash)
    assert "cannot run the torch module" in run_fused_part()["fused_failed"]
    monkeypatch.setattr("spikemesh.models.spiking.model.fused_check.compare_with_module", lambda *_: None)
    report = run_fused_part()
    for label in ("fused_fp16_failed", "fused_failed"):
        assert "an illegal memory access" in report[label] and "test_bench.py" in report[label]


@pytest.mark.parametrize(
    ("device", "has_memory", "expected"),
    [("cuda", True, "dense-85m"), ("cuda", False, "dense-25m"), ("cpu", True, "dense-25m")],
)
def test_default_preset_suits_the_device(
    device: str, has_memory: bool, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    presets = []

    def plan(*_: object, **__: object) -> None:
        if not has_memory:
            raise InsufficientMemory

    def create(*_: object, preset: Preset, **__: object) -> None:
        presets.append(preset.model)
        raise SpikemeshError

    monkeypatch.setattr(bench_parts, "select_device", lambda *_: device)
    monkeypatch.setattr(bench_parts, "plan_training", plan)
    monkeypatch.setattr(bench_parts, "create_run", create)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=10 * 10**9))
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda: "Tesla T4")
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (7, 5))
    monkeypatch.setattr(bench_parts, "_report_card", lambda *_: None)
    run_here(Request(part="setup", folder=str(tmp_path), options=DEFAULTS), lambda _: None)
    assert presets == [load_preset(expected).model]


@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        (None, ["setup", "plain", "fused", "round"]),
        (RuntimeError, ["setup", "plain", "plain without Triton", "fused", "round", "round without Triton"]),
        (KeyboardInterrupt, ["setup", "plain"]),
    ],
)
def test_gpu_whose_triton_fails_is_measured_without_it_and_the_report_is_always_printed(
    failure: type[BaseException] | None, expected: list[str], run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = []

    def pretend(request: Request, add_row: AddRow, *_: object) -> None:
        requests.append(request)
        if request.part == "setup":
            add_row(Row("device", "Tesla T4", "cuda"))
        elif failure is KeyboardInterrupt:
            raise KeyboardInterrupt
        elif failure is not None and request.allows_triton:
            add_row(Row(f"{request.title} crashed", "Segmentation fault", kind="error"))

    monkeypatch.setattr(bench, "run_in_process", pretend)
    monkeypatch.setattr(RunFolder, "has_genesis", True)
    code, out, _ = run("doctor", "--bench")
    assert [request.title for request in requests] == expected and requests[-1].options.device == "cuda"
    assert "Tesla T4" in out.split("```")[1] and (code == 0) == (failure is None)
    assert not Path(requests[0].folder).exists()


@pytest.mark.parametrize("number", [signal.SIGTERM, HANGUP_SIGNAL])
def test_termination_prints_the_report_and_deletes_the_folder(
    number: signal.Signals, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def terminate(*_: object) -> None:
        assert signal.getsignal(number) is not signal.SIG_DFL  # That would end pytest.
        signal.raise_signal(number)

    signal.signal(number, signal.SIG_DFL)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(bench, "run_in_process", terminate)
    code, out, _ = run("doctor", "--bench", "--json")
    assert code == 130 and "interrupted" in json.loads(out)
    assert not [*tmp_path.glob("spikemesh-bench-*")]


@pytest.mark.long
def test_crash_keeps_the_earlier_rows_and_names_its_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = tmp_path / "child.py"
    script.write_text(
        "import faulthandler, sys\n"
        "faulthandler.enable()\n"
        f"print('a banner', {msgspec.json.encode(Row('first', 'fine')).decode()!r}, sep='\\n', flush=True)\n"
        "print('LLVM ERROR: cannot select', file=sys.stderr, flush=True)\n"
        "faulthandler._read_null()\n"  # It leaves no core dump.
    )
    monkeypatch.setattr(bench_process, "CHILD_ARGUMENTS", (str(script),))
    report = Report()
    bench_process.run_in_process(Request(part="fused", folder=str(tmp_path), options=DEFAULTS), report.add, SILENT)
    values: dict[str, Any] = report.to_json()
    assert values["first"] == "fine" and not values["ok"]
    crash = values["fused_crashed"]
    cause = "0xc0000005" if IS_WINDOWS else signal.strsignal(signal.SIGSEGV)
    assert all(part in crash for part in (cause, "LLVM ERROR", "child.py"))
    assert str(tmp_path) not in crash


def test_report_says_why_its_guest_does_not_train(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench_public, "TIMEOUT_S", -1.0)
    busy = Notice.info(Code.PAUSED_WHILE_BUSY, "training is paused, because another program uses the GPU")
    node = Mock()
    node.statistics.return_value = Mock(num_own_updates=0, worker=Mock(pause_reason=busy))
    channel = Mock()
    with pytest.raises(SpikemeshError, match=busy.text):
        bench_public._train([node, node], Mock(), "cpu", channel)
    progress_text = channel.begin.call_args.args[0]
    assert busy.text in progress_text


def test_report_does_not_say_whose_machine_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "home", lambda: Path("/Users/Ada Lovelace"))
    temp_folder = Path("/mnt/My Secret (2)/tmp").absolute()
    monkeypatch.setenv("TMPDIR", str(temp_folder))
    monkeypatch.setattr("sys.prefix", "/opt/Top Secret/venv")
    monkeypatch.setattr(getpass, "getuser", lambda: "ada")
    monkeypatch.setattr(socket, "gethostname", lambda: "ada-engine.example.org")
    text = anonymize(
        'File "/Users/Ada Lovelace/secret/kernel.py", line 3; -I/mnt/secret/include /srv/secret/cache_ada '
        f"on ada-engine.example.org (ada@ada-engine) in {temp_folder}/run and /opt/Top Secret/venv/lib/a.so "
        r"C:\users\ada lovelace\a.py 'C:\\Users\\Ada Lovelace\\a.py' D:\secret\a.dll \\secret\share\a.txt"
    )
    assert "kernel.py" in text
    assert not [word for word in ("ada", "lovelace", "secret", "engine", "example") if word in text.lower()]
    harmless = "1,200 tokens/s, 4,800 bytes/s with adamw on an Ada GPU"
    assert anonymize(harmless) == harmless


@pytest.mark.long
def test_join_refuses_a_model_that_does_not_fit_before_downloading_it(
    preset: str, tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket = str(tmp_path / "bucket")
    joiner = tmp_path / "joiner"
    assert run("init", str(tmp_path / "founder"), "--preset", preset, "--bucket", bucket)[0] == 0
    ticket = run("ticket", str(tmp_path / "founder"))[1].strip()
    monkeypatch.setattr("spikemesh.lm.train.device.available_memory_bytes", lambda: 100_000)
    monkeypatch.setattr("spikemesh.run.startup.fetch_if_missing", pytest.fail)
    code, _, err = run("join", ticket, "--bucket", bucket, "--folder", str(joiner), "--bind", "127.0.0.1:0")
    assert code == 1 and "but only 100 kB is available" in err and not joiner.exists()
