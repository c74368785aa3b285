"""Equal digests mean equal models: buffers and frozen parameters are shared, or a warning names them."""

from __future__ import annotations

import contextlib
import copy
import warnings
from itertools import chain, repeat
from pathlib import Path
from unittest.mock import Mock

import pytest
import snntorch
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file
from torch import Tensor, nn
from transformers import DistilBertConfig, DistilBertForSequenceClassification, DistilBertModel

from spikemesh.diloco.attached import description
from spikemesh.diloco.attached.arrays import from_array, has_same_bits
from spikemesh.diloco.attached.buffers import SharedBuffers
from spikemesh.diloco.policy import MemberRounds
from spikemesh.errors import DuplicateKey, ModelMismatch
from spikemesh.notices import Code
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights, read_records, read_stored_delta
from spikemesh.run.restore.points import list_points
from spikemesh.swarm.codec import decode_buffers
from tests.diloco.attached.support import Loop, make_model
from tests.support.logs import find_logged, list_logged_field
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long

Log = pytest.LogCaptureFixture


def assert_same_state(first: nn.Module | dict[str, Tensor], second: nn.Module) -> None:
    state = first if isinstance(first, dict) else dict(first.state_dict())
    torch.testing.assert_close(state, dict(second.state_dict()), rtol=0, atol=0)


def list_published(folder: Path) -> list[set[str]]:
    """Return the names of the buffers in each update."""
    genesis = RunFolder(folder).read_genesis()
    deltas = [read_stored_delta(folder, record.body.delta_hash, genesis) for record in read_records(folder)]
    return [set(decode_buffers(delta.buffers, genesis.buffers).arrays) for delta in deltas]


def make_normed(seed: int = 0) -> Loop:
    model = make_model(seed, batch_norm=True)
    model.register_buffer("table", torch.randn(3))
    return Loop(model)


def test_friend_who_takes_no_step_gets_the_same_model(tmp_path: Path, caplog: Log, run: Run) -> None:
    creator = make_normed()
    friend = make_normed(seed=1)
    buckets = [tmp_path / "bucket"]
    with creator.attach(tmp_path / "creator", buckets=buckets) as first:
        creator.train(7)
        trained = copy.deepcopy(creator.model[1])
    assert torch.equal(creator.model[1].running_var, trained.running_var), "a lone worker keeps its own values"
    with friend.attach(first.invite(), folder=tmp_path / "friend", buckets=buckets) as second:
        assert_same_state(friend.model, creator.model)
    assert list_logged_field(caplog, Code.BUFFERS_REPLACED, "names") == [["table"]]
    assert first.digest == second.digest == second.run.statistics().digest
    assert read_merged_weights(tmp_path / "friend").digest.hex() == first.digest
    assert list_published(tmp_path / "friend") == [{"1.running_mean", "1.running_var", "1.num_batches_tracked"}] * 3
    assert run("export", tmp_path / "friend", "-o", tmp_path / "out.safetensors")[0] == 0
    assert_same_state(load_file(tmp_path / "out.safetensors"), creator.model)


def test_retracted_buffers_do_not_return_and_a_restore_point_has_them(tmp_path: Path) -> None:
    attacker = make_normed()
    honest = make_normed()
    table = honest.model.table.clone()
    with attacker.attach(tmp_path):
        attacker.model.table.fill_(1e9)
        attacker.model[1].running_var.fill_(1e9)
        attacker.idle()
    with honest.attach(tmp_path, sync_every=1) as swarm:
        assert honest.model.table[0] == 1e9
        poisoned_digest = swarm.digest
        swarm.run.retract([swarm.run.log()[0].id])
        honest.idle_until(lambda: torch.equal(honest.model.table, table))
        honest.train(2)
    assert torch.equal(honest.model.table, table) and honest.model[1].running_var.max() < 2
    point = list_points(tmp_path)[0].path
    assert read_merged_weights(point).digest.hex() == poisoned_digest
    swarm.run.rollback(point)
    assert read_merged_weights(tmp_path).buffers.arrays["table"][0] == 1e9


def test_retracted_buffers_leave_a_worker_whose_node_has_a_new_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node restarts after the first round, as if a copy of its folder had published too."""
    finds_one_copy = Mock(side_effect=chain([DuplicateKey("a copy")], repeat(None)))
    monkeypatch.setattr(MemberRounds, "_check_for_copy", finds_one_copy)
    loop = make_normed()
    table = loop.model.table.clone()
    with loop.attach(tmp_path) as swarm:
        loop.model.table.fill_(1e9)
        loop.train()
        loop.idle_until(lambda: len({entry.worker for entry in swarm.run.log()}) == 2)
        swarm.run.rollback(swarm.run.log()[0].id)
        loop.idle_until(lambda: not loop.optimizer.state)
        assert torch.equal(loop.model.table, table)


def test_only_own_changes_are_published(tmp_path: Path) -> None:
    """A checkpoint's buffers are no training. A buffer that returns to its first value must still be sent."""
    loop = make_normed()
    table = loop.model.table.clone()
    with loop.attach(tmp_path, sync_every=1):
        loop.model.load_state_dict(make_normed(seed=1).model.state_dict())
        with pytest.raises(ModelMismatch):
            loop.idle()
        loop.idle()
        loop.model.table += 1
        loop.idle()
        loop.model.table.copy_(table)
    assert list_published(tmp_path) == [set(), {"table"}, {"table"}] and torch.equal(loop.model.table, table)


@pytest.mark.parametrize("outlier", [torch.inf, torch.nan, 1e30])
def test_overflow_does_not_reach_other_workers(tmp_path: Path, caplog: Log, outlier: float) -> None:
    """With 1e30, only the variance overflows, and the mean becomes huge."""
    loop = make_normed()
    with loop.attach(tmp_path, sync_every=1):
        with torch.no_grad():
            loop.model(torch.tensor([[outlier], [0.0]]).expand(2, 8))
        loop.model.table += 1
        loop.idle()
    assert set().union(*list_published(tmp_path)) == {"table"}
    assert len(find_logged(caplog, Code.BUFFERS_NOT_FINITE)) == 1
    healthy = make_normed()
    healthy.attach(tmp_path).close()
    assert healthy.model.eval()(torch.ones(1, 8)).abs().max() < 10


def test_finite_buffer_stays_finite_in_a_narrower_dtype() -> None:
    values = torch.tensor([1e6, -1e6, 1, -torch.inf]).numpy()
    assert from_array(values, torch.empty(4, dtype=torch.half)).tolist() == [65504, -65504, 1, -torch.inf]


def make_unusual(seed: int) -> nn.Module:
    model = make_model(seed)
    values = torch.rand(4, 4)
    sparse = values * (values > 0.5)
    real_dtypes = (torch.bfloat16, torch.float8_e4m3fn, torch.uint16)
    with torch.inference_mode():
        inferred = values + 1
    with warnings.catch_warnings(action="ignore"):
        buffers = {
            **{str(dtype)[6:]: (100 * values).to(dtype) for dtype in real_dtypes},
            **{str(dtype)[6:]: (values * 1j + 1).to(dtype) for dtype in (torch.chalf, torch.cfloat, torch.cdouble)},
            "packed": (100 * values).to(torch.uint8).view(torch.float4_e2m1fn_x2),
            "conjugate": (values * 1j).conj(),
            "flags": values > 0.5,
            "mask": torch.full((4, 4), -torch.inf).triu(1),
            "scalar": values.double().sum(),
            "empty": torch.empty(0, 3),
            "transposed": values.clone().T,
            "expanded": values[0].clone().expand(3, 4),
            "inferred": inferred,
            "coo": sparse.to_sparse(),
            "csr": sparse.to_sparse_csr(),
            "bsr": sparse.to_sparse_bsr((2, 2)),
            "sentinel": torch.full((2,), torch.nan),
            "quantized": torch.quantize_per_tensor(torch.ones(2), 0.5, 0, torch.qint8),
            "huge": torch.sparse_coo_tensor([[0], [5]], [1.0], (1 << 20, 1 << 20)),
        }
    for name, buffer in buffers.items():
        model.register_buffer(f"b_{name}", buffer)
    model.register_buffer("unset", None)
    model.register_buffer("on_meta", torch.empty(2, device="meta"))
    return model


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_any_buffer_is_accepted(tmp_path: Path, caplog: Log, run: Run) -> None:
    """The second model gets the buffers from the initial weights, and the third from an update."""
    first, second, third, changed = (Loop(make_unusual(seed)) for seed in range(4))
    names = [name for name, _ in first.model.named_buffers() if name not in ("b_huge", "on_meta")]
    first.attach(tmp_path / "run").close()
    with second.attach(tmp_path / "run", evaluate=second.compute_loss):
        for name in names:
            assert has_same_bits(second.model.get_buffer(name), make_unusual(0).get_buffer(name)), name
            setattr(second.model, name, changed.model.get_buffer(name))
        second.train()
    third.attach(tmp_path / "run").close()
    expected = make_unusual(3)
    for name in names:
        actual = third.model.get_buffer(name)
        wanted = expected.get_buffer(name)
        assert (actual.dtype, actual.layout) == (wanted.dtype, wanted.layout) and has_same_bits(actual, wanted), name
    assert not find_logged(caplog, Code.BUFFERS_NOT_FINITE)
    code, out, _ = run("export", tmp_path / "run", "-o", tmp_path / "out.safetensors")
    assert code == 0 and "lacks b_huge," in out
    assert torch.equal(load_file(tmp_path / "out.safetensors")["b_complex64"], expected.b_complex64)


def test_buffer_can_be_resized_and_a_change_without_a_step_is_kept(tmp_path: Path, caplog: Log) -> None:
    """The observers of quantization-aware training resize their buffers."""
    loop = Loop()
    loop.model.register_buffer("resized", torch.zeros(1))
    loop.model.register_buffer("recalibrated", torch.zeros(1))
    with loop.attach(tmp_path / "run"):
        loop.model.get_buffer("resized").resize_(8).zero_()
        loop.model.get_buffer("recalibrated").add_(1)
    assert loop.model.get_buffer("recalibrated") == 1
    (notice,) = find_logged(caplog, Code.NO_STEP_TAKEN)
    assert "recalibrated" in notice.text and "resized" not in notice.text


def test_failed_attach_leaves_no_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Loop().attach(tmp_path / "old").close()
    monkeypatch.setattr(SharedBuffers, "load", lambda *_: 1 / 0)
    for name in ("runs/new", "old"):
        with pytest.raises(ZeroDivisionError):
            Loop().attach(tmp_path / name)
    assert [path.name for path in tmp_path.iterdir()] == ["old"] and RunFolder(tmp_path / "old").has_genesis


class Distilled(nn.Module):
    def __init__(self, seed: int) -> None:
        super().__init__()
        self.student = make_model(seed)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, inputs: Tensor) -> Tensor:
        for teacher, student in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
            teacher.data.lerp_(student.data, 0.2)
        return self.student(inputs)


@pytest.mark.parametrize("is_shared", [True, False])
def test_teacher_is_exported_as_it_was_trained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run: Run, is_shared: bool
) -> None:
    if not is_shared:
        monkeypatch.setattr(description, "MAX_TOTAL_BUFFER_BYTES", 0)
    loop = Loop(Distilled(seed=0))
    local = [] if is_shared else ["teacher.*"]
    with loop.attach(tmp_path / "run", local=local):
        loop.train(7)
    unseeded = Loop(Distilled(seed=1))
    if not is_shared:
        with pytest.raises(ModelMismatch, match=r"teacher\.0\.bias"):
            unseeded.attach(tmp_path / "run")
    unseeded.attach(tmp_path / "run", local=local).close()
    assert torch.equal(unseeded.weights, loop.weights) == is_shared
    code, out, _ = run("export", tmp_path / "run", "-o", tmp_path / "out.safetensors")
    assert code == 0 and ("may differ in teacher.0.bias" in out) != is_shared
    assert_same_state(load_file(tmp_path / "out.safetensors"), loop.model)


def test_each_local_tensor_that_differs_is_an_error(tmp_path: Path, run: Run) -> None:
    def make(seed: int) -> Loop:
        model = make_model()
        model.large = nn.Parameter(torch.ones(description.MIN_FROZEN_BYTES), requires_grad=False)
        torch.manual_seed(seed)
        model.register_buffer("growing", torch.zeros(0))
        model.register_buffer("late", None)
        model.register_buffer("noise", torch.randn(3), persistent=False)
        model.register_buffer("same", torch.ones(3), persistent=False)
        model.register_buffer("potential", torch.randn(3), persistent=False)
        model[1].neuron = snntorch.Leaky(0.9)
        with torch.no_grad():
            model[1].neuron(torch.randn(3))
        return Loop(model)

    make(seed=0).attach(tmp_path / "run").close()
    loop = make(seed=1)
    with pytest.raises(ModelMismatch, match=r"\. large: "), loop.attach(tmp_path / "run"):
        loop.model.large.data[1] = 2  # The sample leaves this value out.
        loop.model.growing = torch.ones(2)
        loop.model.late = torch.ones(2)
        loop.model.potential += 1
        with pytest.raises(ModelMismatch, match=r"\. growing, late: .*\. noise: "):
            loop.train(4)
    assert "may differ in growing, large, late" in run("export", tmp_path / "run", "-o", tmp_path / "x.safetensors")[1]
    assert_same_state(load_file(tmp_path / "x.safetensors"), loop.model)

    (tmp_path / "run" / "local" / "frozen.safetensors").unlink()
    code, _, err = run("export", tmp_path / "run", "-o", tmp_path / "y.safetensors")
    assert code == 3 and "large is too large to be shared" in " ".join(err.split())


def make_frozen(trainable: int, frozen: int, seed: int) -> Loop:
    torch.manual_seed(seed)
    return Loop(nn.ParameterList([torch.randn(trainable), nn.Parameter(torch.randn(frozen), requires_grad=False)]))


@pytest.mark.parametrize(("trainable", "frozen", "is_refused"), [(95, 5, False), (70, 30, True), (9000, 101, True)])
def test_only_another_base_model_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trainable: int, frozen: int, is_refused: bool
) -> None:
    monkeypatch.setattr(description, "MAX_TOTAL_BUFFER_BYTES", 400)
    creator, other = (make_frozen(trainable, frozen, seed) for seed in range(2))
    creator.attach(tmp_path).close()
    if is_refused:
        with pytest.raises(ModelMismatch, match="different base model: the frozen values of 1 differ"):
            other.attach(tmp_path)
    else:
        other.attach(tmp_path).close()
    assert torch.equal(other.weights, creator.weights) != is_refused


def test_joining_does_not_download_the_base_model(tmp_path: Path) -> None:
    """The adapter has 1.9 MB, and the base model consists of many small tensors."""
    base = [nn.Parameter(torch.full((65_536,), float(number)), requires_grad=False) for number in range(80)]
    adapter = torch.randn(475_000)
    Loop(nn.ParameterList([adapter, *base])).attach(tmp_path).close()
    assert RunFolder(tmp_path).read_genesis().init_bytes < 1.3 * adapter.nbytes


def test_unseeded_lora_classifier_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run: Run) -> None:
    """As in DistilBERT, the random head is larger than the frozen parameters that are shared."""
    monkeypatch.setattr(description, "MIN_FROZEN_BYTES", 100)
    monkeypatch.setattr(description, "FROZEN_SHARE", 0)
    config = DistilBertConfig(vocab_size=8, dim=16, n_layers=1, n_heads=2, hidden_dim=16, max_position_embeddings=4)
    DistilBertModel(config).save_pretrained(tmp_path / "base")
    tokens = torch.arange(8).view(2, 4)

    def load_base() -> nn.Module:
        return DistilBertForSequenceClassification.from_pretrained(tmp_path / "base")

    lora = LoraConfig(task_type="SEQ_CLS", target_modules=["q_lin"])
    first, second = (Loop(get_peft_model(load_base(), copy.deepcopy(lora))) for _ in range(2))
    with first.attach(tmp_path / "run"):
        first.model(tokens, labels=torch.tensor([0, 1])).loss.backward()
        first.optimizer.step()
    second.attach(tmp_path / "run").close()
    assert_same_state(second.model, first.model)
    with contextlib.chdir(tmp_path):
        code, out, _ = run("export", "run")
    assert code == 0 and "cannot hold" not in out
    exported = PeftModel.from_pretrained(load_base(), tmp_path / "my-model")
    assert torch.equal(exported.eval()(tokens).logits, first.model.eval()(tokens).logits)
