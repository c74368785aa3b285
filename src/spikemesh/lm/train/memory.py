"""Estimate the memory that training needs, from the configs alone. This module does not need torch.

`train/device.py` chooses a micro-batch from these estimates, and `lm/size.py` reports them. `run/capacity.py` estimates
what a node needs apart from training.

The activation terms count the tensors that `model/blocks.py` or `model/fused.py` keep alive, so they must change with
that code. A bare factor is in bytes per element: 4 is one float32 tensor, and 12 is three. `value_bytes` is 2 or 4, for
the tensors that a matrix reads or writes. The *stream* is the residual stream, and *currents* and *events* are the
inputs and outputs of neurons.

The coefficients are checked against live tensors on the `meta` device (tests/lm/train/test_gpu_path.py), and against
real processes (`python -m benchmarks ten_billion`). They count private memory, and not the files that a process has
mapped.
"""

from __future__ import annotations

from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, HEAD_INPUTS, HEAD_STATE_SIZE, NUM_KEYS
from spikemesh.lm.data.stream import INTERLEAVE_STEPS
from spikemesh.lm.layers.connectivity import COPY_CHUNK_TOKENS, COPY_WINDOW
from spikemesh.lm.model.config import ModelConfig
from spikemesh.lm.model.layout import ModelLayout
from spikemesh.lm.train.config import TrainConfig
from spikemesh.run.capacity import WEIGHT_BYTES, estimate_host_bytes
from spikemesh.utils.system.memory import keep_freed_memory

USABLE_FRACTION = 0.85
"""The part of the free memory that a plan may use. The rest is left for fragmentation and library workspaces."""
PROCESS_BYTES = 330_000_000
"""The memory of a worker's process with torch loaded and no model."""
DEVICE_BYTES_PER_PARAMETER = 8
"""The float32 weight and its gradient."""
ADAMW_BYTES_PER_PARAMETER = 8
"""AdamW's two moments of one weight, in float32."""
MUON_BYTES_PER_PARAMETER = 2
"""Muon's momentum of one weight, in float16."""
LOSS_BYTES_PER_LOGIT = 12
"""The backward pass of the cross-entropy holds the log-probabilities, their gradient and that of the logits."""


def tune_allocator(layout: ModelLayout) -> None:
    """Make the allocator keep freed blocks of up to 1 GiB, because getting them from the OS again slows each step.

    Above 67 million parameters, as in the preset `1b`, only blocks of up to 8 MiB are kept. Gradients fit badly into
    the gaps that activations leave, so keeping everything costs such a model up to gigabytes.
    """
    keep_freed_memory(8 << 20 if layout.num_parameters > 1 << 26 else 1 << 30)


def estimate_cpu_worker_bytes(config: ModelConfig, train_config: TrainConfig) -> int:
    """Estimate all the memory of a worker that trains on a CPU, one sequence at a time."""
    device_bytes = estimate_device_bytes(config, train_config, on_cpu=True)
    return PROCESS_BYTES + estimate_host_bytes(config.layout.num_parameters) + device_bytes


def estimate_moment_bytes(layout: ModelLayout, train_config: TrainConfig) -> int:
    """Return the size of the optimizer's moments, on the device or in a saved state."""
    if train_config.optimizer != "muon":
        return ADAMW_BYTES_PER_PARAMETER * layout.num_parameters
    num_bytes = ADAMW_BYTES_PER_PARAMETER * (layout.num_parameters - layout.num_synapses)
    num_bytes += MUON_BYTES_PER_PARAMETER * layout.num_synapses
    return num_bytes + 4 * sum(matrix.num_groups for matrix in layout.matrices.values())  # the norm of each block


def estimate_muon_temporary_bytes(layout: ModelLayout, train_config: TrainConfig) -> int:
    """Return a bound on the temporary memory of the optimizer's step. Muon works on one matrix at a time."""
    if train_config.optimizer != "muon":
        return 0
    sizes = []
    for matrix in layout.matrices.values():
        short_side, long_side = sorted((matrix.fan_in, matrix.fan_out))
        # Two float32 copies of each block, and five of its Gram matrix.
        sizes.append(matrix.num_groups * short_side * (8 * long_side + 20 * short_side))
    return max(sizes)


def estimate_state_bytes(layout: ModelLayout, train_config: TrainConfig) -> int:
    """Estimate the size of the trainer's saved state: the unpublished changes and the optimizer's moments."""
    return WEIGHT_BYTES * layout.num_parameters + estimate_moment_bytes(layout, train_config)


def count_carried_state_bytes(config: ModelConfig, train_config: TrainConfig) -> int:
    """Return the size of the model states that truncated backpropagation through time keeps between steps."""
    if train_config.tbptt_sequences == 1:
        return 0
    return INTERLEAVE_STEPS * train_config.batch_size * _count_sequence_state_bytes(config)


def _count_sequence_state_bytes(config: ModelConfig) -> int:
    """Return the size of the `ModelState` of one sequence."""
    num_floats = sum(config.layout.populations.values())
    num_floats += (config.conv_size - 1) * (config.num_layers * config.d_model + config.d_embedding)
    num_floats += config.num_layers * config.fast_weight_heads * HEAD_STATE_SIZE
    return 4 * num_floats + 8 * config.history_length


def estimate_device_bytes(
    config: ModelConfig,
    train_config: TrainConfig,
    *,
    on_cpu: bool,
    micro_batch: int = 1,
    half: bool = False,
    checkpointing: bool = False,
    fused: bool = False,
) -> int:
    """Estimate the peak memory of weights, gradients, moments, neuron states and activations during a step.

    Args:
        config: The model's config.
        train_config: The training options.
        on_cpu: True for a CPU, which runs the compiled kernels, and False for a GPU.
        micro_batch: The sequences in one forward pass.
        half: Whether matrix products use 16-bit floats.
        checkpointing: Whether the backward pass recomputes each block's activations.
        fused: Whether a GPU runs the fused kernels.
    """
    layout = config.layout
    num_bytes = DEVICE_BYTES_PER_PARAMETER * layout.num_parameters
    num_bytes += estimate_optimizer_bytes(config, train_config)
    value_bytes = 2 if half else 4
    if fused:
        sequence_bytes = _estimate_fused_sequence_bytes(config, train_config.seq_len, value_bytes, checkpointing)
    else:
        sequence_bytes = _estimate_sequence_bytes(config, train_config, on_cpu, value_bytes, checkpointing)
    pass_bytes = micro_batch * sequence_bytes
    if half and (fused or not checkpointing):
        pass_bytes += 2 * layout.num_synapses  # The backward pass keeps a 16-bit copy of each matrix.
    # The optimizer steps after the backward pass has freed its memory.
    return num_bytes + max(pass_bytes, estimate_muon_temporary_bytes(layout, train_config))


def estimate_optimizer_bytes(config: ModelConfig, train_config: TrainConfig) -> int:
    """Return the part of `estimate_device_bytes` that is kept between steps. A single gradient does not need it."""
    moment_bytes = estimate_moment_bytes(config.layout, train_config)
    return moment_bytes + count_carried_state_bytes(config, train_config)


def _estimate_fused_sequence_bytes(config: ModelConfig, length: int, value_bytes: int, checkpointing: bool) -> int:
    """Estimate the peak activations of one sequence in a `FusedModel`. The terms are bytes per token."""
    stream = (4 + value_bytes) * config.d_model  # both of its parts
    currents = value_bytes * (2 if config.gate else 1) * config.d_ff
    input_neurons = stream + value_bytes * config.d_model  # the summed stream, the potentials and the events
    # A fast-weight head saves its inputs, its output, the float32 update of its rows, and a flag for each key.
    head_record = value_bytes * (HEAD_INPUTS + HEAD_DIM) + 4 * HEAD_DIM + NUM_KEYS
    block = input_neurons + currents + 2 * value_bytes * config.num_hidden + config.fast_weight_heads * head_record
    saved = config.num_layers * (stream if checkpointing else block)

    # The peak comes while the backward pass is in the output layer or in the last block.
    head_neurons = (4 + 2 * value_bytes) * config.d_embedding
    copy_head = (4 + value_bytes) * config.vocab_size if config.copy_length else 0  # the votes and the head's logits
    in_head = head_neurons + copy_head + LOSS_BYTES_PER_LOGIT * config.vocab_size
    in_block = stream + currents + value_bytes * config.num_hidden + (block if checkpointing else 0)
    in_block += config.fast_weight_heads * 8 * (HEAD_DIM + NUM_KEYS)  # two gradients per value, and two per flag
    return length * (saved + max(in_head, in_block)) + 2 * _count_sequence_state_bytes(config)


def _estimate_sequence_bytes(
    config: ModelConfig, train_config: TrainConfig, on_cpu: bool, value_bytes: int, checkpointing: bool
) -> int:
    """Estimate the peak activations of one sequence, if the matrices read and write values of `value_bytes`."""
    length = train_config.seq_len
    block_bytes = length * _count_saved_bytes(config, on_cpu, value_bytes)
    stream_bytes = length * 4 * config.d_model
    saved_bytes = config.num_layers * (stream_bytes if checkpointing else block_bytes)
    state_bytes = 2 * _count_sequence_state_bytes(config)  # before the first token and after the last one

    # The peak comes while the backward pass is in the output layer, in the copy head, or in the last block.
    head_bytes = length * (12 + value_bytes) * config.d_embedding  # It saves what a block's input neurons do.
    if config.copy_length:
        head_bytes += length * 4 * config.vocab_size  # the logits before they are raised
    in_head = head_bytes + length * LOSS_BYTES_PER_LOGIT * config.vocab_size
    in_copy_head = 0 if on_cpu else head_bytes + _estimate_copy_head_bytes(config, train_config)
    in_block = stream_bytes + length * (4 if on_cpu else 12) * config.num_hidden
    if checkpointing:
        in_block += block_bytes
    return saved_bytes + state_bytes + max(in_head, in_copy_head, in_block)


def _count_saved_bytes(config: ModelConfig, on_cpu: bool, value_bytes: int) -> int:
    """Return the bytes per token that one block saves for the backward pass."""
    num_bytes = (4 + value_bytes) * (config.d_model + config.num_hidden)  # the neurons' potentials and events
    num_bytes += 8 * config.d_model  # the normalized stream, and the convolution's copy of it
    num_bytes += (4 if on_cpu else value_bytes) * HEAD_INPUTS * config.fast_weight_heads
    if not on_cpu:  # The gate and the norm are recomputed from the output of `w_in`.
        return num_bytes + (2 if config.gate else 1) * value_bytes * config.d_ff
    if config.gate:
        num_bytes += 3 * value_bytes * config.d_ff  # both factors, and the input of the SiLU
    # The CPU's neurons save their currents instead of their potentials. The norm shares them, unless they are a copy.
    if config.norm and (config.fast_weight_heads or value_bytes != 4):
        num_bytes += value_bytes * config.num_hidden
    return num_bytes


def _estimate_copy_head_bytes(config: ModelConfig, train_config: TrainConfig) -> int:
    """Estimate the temporary memory per sequence of the copy head's torch implementation, which a GPU runs."""
    if not config.copy_length:
        return 0
    has_earlier_text = train_config.tbptt_sequences > 1
    num_ages = COPY_WINDOW if has_earlier_text else min(train_config.seq_len, COPY_WINDOW)
    num_tokens = min(train_config.seq_len, COPY_CHUNK_TOKENS)
    # Some of the tensors also cover the earlier tokens in which a match can start.
    voter_bytes = (24 * num_tokens + 12 * config.copy_length) * num_ages
    # The gradients of all logits before and after they are raised, and the intermediate results of one chunk.
    return voter_bytes + (8 * train_config.seq_len + 24 * num_tokens) * config.vocab_size
