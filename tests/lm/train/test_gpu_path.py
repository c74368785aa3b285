"""Evidence without a GPU: its torch operations run on the CPU in half precision, and on the `meta` device."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from spikemesh.lm.data import TokenizedText, sample_batch
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import DevicePlan, TrainConfig, stream_batches
from spikemesh.lm.train.memory import estimate_device_bytes, estimate_moment_bytes
from spikemesh.lm.train.step import Batch, DeviceModel, TrainingStep
from spikemesh.models.spiking import memory
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.layers import compiled, copy_head
from spikemesh.models.spiking.layers.connectivity import COPY_CHUNK_TOKENS
from spikemesh.models.spiking.layers.fused.trial import FusedOp
from spikemesh.models.spiking.model import ModelConfig, SpikingLM, fused_check, initialize
from spikemesh.models.spiking.model.blocks import Embedding
from testbed import MID_PRESET
from testbed.memory_counter import MemoryCounter, count_peak_bytes
from tests.models.spiking.model.conftest import CONFIGS, FULL_CONFIG

CONFIG = FULL_CONFIG.replace(d_model=128, d_ff=256, num_layers=3)
TRAIN_CONFIG = TrainConfig(warmup_steps=1, inner_steps=12, batch_size=4, seq_len=48, learning_rate=0.01)


@pytest.fixture
def without_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make models run only torch operations, as they do on a GPU without Triton."""
    monkeypatch.setattr(compiled, "KERNEL_DEVICES", ())


def make_model(config: ModelConfig, tokenized: TokenizedText) -> SpikingLM:
    return initialize(config, sample_batch(tokenized, seed=1, step=0, batch_size=8, seq_len=64)[:, :-1], seed=2)


def on_device(model: SpikingLM, precision: str) -> DeviceModel:
    return DeviceModel(SpikingFamily(model.config), model, DevicePlan(precision=precision, micro_batch=4))


def compute_gradient(model: SpikingLM, tokenized: TokenizedText, precision: str) -> tuple[float, dict[str, Tensor]]:
    batch = Batch(torch.from_numpy(sample_batch(tokenized, seed=2, step=0, batch_size=4, seq_len=48)))
    (loss, _, _), _ = on_device(model, precision).backward(batch)
    return float(loss), {name: values.grad.flatten().clone() for name, values in model.named_parameters()}


@pytest.mark.long
@pytest.mark.parametrize(("precision", "min_cosine"), [("fp16", 0.9), ("bf16", 0.8)])
@pytest.mark.usefixtures("without_kernels")
def test_half_precision_gradient_matches_fp32(tokenized: TokenizedText, precision: str, min_cosine: float) -> None:
    model = make_model(CONFIG.replace(num_layers=2), tokenized)
    (loss, actual), (expected_loss, expected) = (compute_gradient(model, tokenized, p) for p in (precision, "fp32"))
    assert loss != expected_loss and loss == pytest.approx(expected_loss, abs=0.02)
    for name, gradient in expected.items():
        if len(gradient) >= 128:
            assert float(torch.cosine_similarity(actual[name], gradient, 0)) > min_cosine, name
            assert float(actual[name].norm() / gradient.norm()) == pytest.approx(1, abs=0.15), name


@pytest.mark.long
@pytest.mark.usefixtures("without_kernels")
def test_fp16_training_follows_fp32(tokenized: TokenizedText) -> None:
    model = make_model(CONFIG, tokenized)
    initial = {name: values.clone() for name, values in model.state_dict().items()}
    losses = {}
    for precision in ("fp32", "fp16"):
        model.load_state_dict(initial)
        batches = stream_batches(tokenized.text, tokenized.tokenizer, TRAIN_CONFIG, seed=0)
        step = TrainingStep(on_device(model, precision), TRAIN_CONFIG)
        losses[precision] = [step.run_next(batches, 0.01).loss for _ in range(12)]
    assert losses["fp16"] == pytest.approx(losses["fp32"], abs=0.1) and losses["fp16"][-1] < losses["fp16"][0] - 1


@pytest.mark.long
@pytest.mark.parametrize("config", CONFIGS.values(), ids=CONFIGS)
@pytest.mark.parametrize("checkpointing", [False, True])
def test_step_keeps_all_tensors_on_the_device(config: ModelConfig, checkpointing: bool) -> None:
    train_config = TrainConfig(batch_size=3, seq_len=4, tbptt_sequences=2 if checkpointing else 1)
    plan = DevicePlan(precision="fp16", micro_batch=2, checkpointing=checkpointing)
    count_peak_bytes(SpikingFamily(config), train_config, plan)


def test_a_tensor_left_on_the_cpu_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """`meta` alone would accept this embedding lookup."""
    embed = Embedding.forward
    monkeypatch.setattr(Embedding, "forward", lambda self, tokens: embed(self, torch.zeros_like(tokens, device="cpu")))
    with pytest.raises(RuntimeError, match="mixes the devices"):
        count_peak_bytes(SpikingFamily(FULL_CONFIG), TrainConfig(batch_size=2, seq_len=4), DevicePlan(micro_batch=2))


@pytest.mark.parametrize("precision", ["fp32", "fp16"])
def test_estimate_covers_the_memory_of_muon(precision: str) -> None:
    """The batch is so small that the peak comes in the optimizer's step."""
    family = SpikingFamily(FULL_CONFIG.replace(d_model=512, d_ff=1024, num_layers=1))
    train_config = TrainConfig(batch_size=1, seq_len=2, optimizer="muon")
    plan = DevicePlan(device="meta", precision=precision, micro_batch=1)
    peak_bytes = count_peak_bytes(family, train_config, plan)
    assert peak_bytes <= estimate_device_bytes(family, train_config, plan) < 1.35 * peak_bytes


@pytest.mark.long
@pytest.mark.parametrize("checkpointing", [False, True])
def test_1b_fits_a_t4_and_the_estimate_matches_live_tensors(
    checkpointing: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A micro-batch has 8 x 512 tokens in shorter sequences, because each time step takes long on `meta`."""
    for module in (copy_head, memory):  # The chunks shrink with the sequences, so that they hold as many logits.
        monkeypatch.setattr(module, "COPY_CHUNK_TOKENS", COPY_CHUNK_TOKENS * 32 // 512)
    family, real_config, _ = load_preset("sparse-1b", {"train.batch_size": 16, "train.seq_len": 512})
    # The short sequences would carry 16 times as many states as the real ones, so those are added separately.
    carried_bytes = family.hooks.estimate_carried_bytes(real_config)
    train_config = real_config.replace(batch_size=256, seq_len=32, tbptt_sequences=1)
    plan = DevicePlan(device="meta", precision="fp16", micro_batch=128, checkpointing=checkpointing)
    peak_bytes = count_peak_bytes(family, train_config, plan)
    assert peak_bytes + carried_bytes < (6.5e9 if checkpointing else 8e9)
    assert estimate_device_bytes(family, train_config, plan) == pytest.approx(peak_bytes, rel=0.1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("preset", "overrides"), [(MID_PRESET, {"model.num_layers": 2}), ("sparse-deep", {"model.num_layers": 6})]
)
def test_estimate_matches_live_tensors_of_other_models(preset: str, overrides: dict[str, int]) -> None:
    """The first searches earlier sequences with its copy head, and `sparse-deep` has no gate."""
    family, train_config, _ = load_preset(preset, {"train.batch_size": 512, "train.seq_len": 16, **overrides})
    plan = DevicePlan(device="meta", precision="fp16", micro_batch=256)
    estimate = estimate_device_bytes(family, train_config, plan)
    assert estimate == pytest.approx(count_peak_bytes(family, train_config, plan), rel=0.1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("preset", "checkpointing"),
    [("sparse-1b", False), ("sparse-1b", True), (MID_PRESET, False), ("sparse-deep", True), ("sparse-10b", True)],
)
def test_estimate_matches_live_tensors_of_the_fused_step(preset: str, checkpointing: bool) -> None:
    family, train_config, _ = load_preset(preset, {"model.num_layers": 3, "train.tbptt_sequences": 1})
    plan = DevicePlan(device="meta", precision="fp16", micro_batch=16, checkpointing=checkpointing, fused=True)
    peak_bytes = count_peak_bytes(family, train_config, plan)
    assert estimate_device_bytes(family, train_config, plan) == pytest.approx(peak_bytes, rel=0.06)


@pytest.mark.long
def test_fallbacks_hardly_enlarge_the_smallest_fused_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    """The estimate ignores them. A larger plan shrinks if it does not fit, but this one cannot."""
    monkeypatch.setattr(fused_check, "find_broken_ops", lambda *_: dict.fromkeys(FusedOp, "wrong result"))
    family, train_config, _ = load_preset("sparse-1b", {"model.num_layers": 1, "train.tbptt_sequences": 1})
    plan = DevicePlan(device="meta", precision="fp16", micro_batch=1, checkpointing=True, fused=True)
    assert count_peak_bytes(family, train_config, plan) < estimate_device_bytes(family, train_config, plan) + 100e6


@pytest.mark.long
def test_estimate_matches_the_states_that_a_step_carries() -> None:
    """The sequences are so short that the states take most of the memory."""
    family = SpikingFamily(CONFIG)
    train_config = TrainConfig(batch_size=256, seq_len=2, tbptt_sequences=4)
    plan = DevicePlan(device="meta", precision="fp16", micro_batch=128, fused=True)
    peak_bytes = count_peak_bytes(family, train_config, plan)
    assert estimate_device_bytes(family, train_config, plan) == pytest.approx(peak_bytes, rel=0.06)


def test_10b_is_estimated_to_fit_13_gb() -> None:
    family, train_config, _ = load_preset("sparse-10b", {"train.seq_len": 512})
    plan = DevicePlan(device="cuda", precision="fp16", micro_batch=1)
    assert estimate_device_bytes(family, train_config, plan) < 13e9
    family, train_config, _ = load_preset("sparse-10b")
    plan = DevicePlan(device="cuda", precision="fp16", micro_batch=8, checkpointing=True, fused=True)
    assert estimate_device_bytes(family, train_config, plan) < 13e9


@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize(
    "changes",
    [{"d_memory": 256}, {"gate": False}, {"vocab_size": 2048, "embedding_divisor": 4}],
    ids=["gated", "plain", "large vocabulary"],
)
def test_estimate_matches_the_activations_on_a_cpu(changes: dict[str, int], checkpointing: bool) -> None:
    family = SpikingFamily(ModelConfig(d_model=256, d_ff=512, num_layers=3, density=1 / 16).replace(**changes))
    train_config = TrainConfig(batch_size=2, seq_len=256)
    plan = DevicePlan(micro_batch=2, checkpointing=checkpointing)
    model = DeviceModel(family, family.build(), plan)
    with MemoryCounter("cpu") as counter:
        model.accumulate_gradients(Batch(torch.zeros(2, 257, dtype=torch.int64)))
    estimate = estimate_device_bytes(family, train_config, plan) - estimate_moment_bytes(family, train_config)
    assert estimate == pytest.approx(counter.peak_bytes, rel=0.1)
