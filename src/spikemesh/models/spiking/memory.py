"""Count the memory of the spiking model's activations, from the configs alone. This module does not need torch.

The terms count the tensors that `model/blocks.py` or `model/fused.py` keep alive, so they must change with
that code. A bare factor is in bytes per element: 4 is one float32 tensor, and 12 is three. `value_bytes` is 2 or 4, for
the tensors that a matrix reads or writes. The *stream* is the residual stream.

The coefficients are checked against live tensors on the `meta` device (tests/lm/train/test_gpu_path.py), and against
real processes (`python -m benchmarks billion`). They count private memory, and not the files that a process has
mapped.

A fused plan is estimated as if all kernels worked. An operation that falls back to plain torch needs more temporary
memory for each sequence. If that does not fit, the step shrinks its micro-batch, and the smallest plan hardly grows.
"""

from __future__ import annotations

from spikemesh.lm.data.stream import INTERLEAVE_STEPS
from spikemesh.lm.train.config import DevicePlan, TrainConfig
from spikemesh.lm.train.pass_memory import LOSS_BYTES_PER_LOGIT
from spikemesh.models.spiking.layers.connectivity import COPY_CHUNK_TOKENS, COPY_WINDOW
from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.run.costs.capacity import WEIGHT_BYTES

CALIBRATION_SEQUENCES = 16
"""The number of training sequences on which the initial weights are calibrated."""
MAX_CALIBRATION_LENGTH = 256
"""The longest calibration sequence. One step of the initialization needs memory for each pair of positions."""
MAX_CALIBRATION_ACTIVATIONS = 1 << 25
"""A wide model is calibrated on shorter sequences, so that tokens times neurons per block stay below this number."""
BYTES_PER_ACTIVATION = 24
"""The peak memory of calibration per token and neuron of a block."""


def get_max_calibration_length(config: ModelConfig) -> int:
    """Return the longest sequences on which a model is calibrated. They depend on its width, and not on its depth."""
    num_tokens = MAX_CALIBRATION_ACTIVATIONS // (config.d_model + config.num_hidden)
    return min(MAX_CALIBRATION_LENGTH, num_tokens // CALIBRATION_SEQUENCES)


def estimate_init_bytes(config: ModelConfig, seq_len: int) -> int:
    """Estimate the peak memory of initializing the model for a run with this sequence length."""
    num_tokens = CALIBRATION_SEQUENCES * min(seq_len, get_max_calibration_length(config))
    # The embedding and the output layer stay in memory, and a block is freed only after the next one has been created.
    resident = config.replace(num_layers=min(2, config.num_layers))
    block_bytes = BYTES_PER_ACTIVATION * (config.d_model + config.num_hidden)
    logit_bytes = 4 * config.vocab_size
    activation_bytes = num_tokens * max(block_bytes, logit_bytes)
    return WEIGHT_BYTES * resident.layout.num_parameters + activation_bytes


def count_carried_state_bytes(config: ModelConfig, train_config: TrainConfig) -> int:
    """Return the size of the model states that truncated backpropagation through time keeps."""
    if train_config.tbptt_sequences == 1:
        return 0
    num_batches = INTERLEAVE_STEPS + 1  # A step keeps its old states until it has all the new ones.
    return num_batches * train_config.batch_size * _count_sequence_state_bytes(config)


def _count_sequence_state_bytes(config: ModelConfig) -> int:
    """Return the size of the `ModelState` of one sequence."""
    num_floats = sum(config.layout.populations.values())
    num_floats += (config.conv_size - 1) * (config.num_layers * config.d_model + config.d_embedding)
    num_floats += config.num_layers * config.d_memory
    return 4 * num_floats + 8 * config.history_length


def estimate_pass_bytes(config: ModelConfig, train_config: TrainConfig, plan: DevicePlan) -> int:
    """See `Family.estimate_pass_bytes`."""
    half = plan.precision != "fp32"
    value_bytes = 2 if half else 4
    if plan.fused:
        sequence_bytes = _estimate_fused_sequence_bytes(config, train_config.seq_len, value_bytes, plan.checkpointing)
    else:
        on_cpu = plan.device == "cpu"
        sequence_bytes = _estimate_sequence_bytes(config, train_config, on_cpu, value_bytes, plan.checkpointing)
    pass_bytes = plan.micro_batch * sequence_bytes
    if half and not plan.checkpointing:
        pass_bytes += 2 * config.layout.num_synapses  # The backward pass keeps a 16-bit copy of each matrix.
    return pass_bytes


def _estimate_fused_sequence_bytes(config: ModelConfig, length: int, value_bytes: int, checkpointing: bool) -> int:
    """Estimate the peak activations of one sequence in a `FusedModel`. The terms are bytes per token."""
    stream = (4 + value_bytes) * config.d_model  # both of its parts
    currents = value_bytes * (2 if config.gate else 1) * config.d_ff
    input_neurons = stream + value_bytes * config.d_model  # the summed stream, the potentials and the events
    recurrence = 3 * value_bytes * config.d_memory  # its values, gates and outputs
    block = input_neurons + currents + 2 * value_bytes * config.num_hidden + recurrence
    saved = config.num_layers * (stream if checkpointing else block)

    # The peak comes while the backward pass is in the output layer or in the last block.
    head_neurons = (4 + 2 * value_bytes) * config.d_embedding
    # The fused loss holds the votes, the logits and their gradient.
    logit_bytes = 4 + 2 * value_bytes if config.copy_length else LOSS_BYTES_PER_LOGIT
    in_head = head_neurons + logit_bytes * config.vocab_size
    in_block = stream + currents + value_bytes * config.num_hidden + (block if checkpointing else 0)
    # The state exists before the first token, in the kernels' order, after the last token, and as a gradient.
    return length * (saved + max(in_head, in_block)) + 4 * _count_sequence_state_bytes(config)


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
    if not on_cpu:  # The gate, its norm and the recurrence are recomputed from the outputs of their matrices.
        num_bytes += 3 * value_bytes * config.d_memory  # the recurrence's values, gates and normalized outputs
        return num_bytes + (2 if config.gate else 1) * value_bytes * config.d_ff
    # The recurrence saves its values, gates and outputs in float32. Values that need no cast keep all inputs alive.
    num_bytes += (16 if value_bytes == 4 else 12) * config.d_memory
    if config.gate:
        num_bytes += 3 * value_bytes * config.d_ff  # both factors, and the input of the SiLU
    # The CPU's neurons save their currents instead of their potentials. The norm shares them, unless they are a copy.
    if config.norm and (config.d_memory or value_bytes != 4):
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
