"""The Triton kernels of the fast weights, an associative memory. `layers/fused/fast_weights.py` launches them.

Each head stores a row of 32 numbers for each of 64 keys, which form 8 groups. A token's 97 inputs to a head are the key
scores, a value and a write gate. The highest score of each group *wins*. A token moves the rows of the previous token's
winners toward its value, and then reads the rows of its own winners. With `flags` as the one-hot winners:

    error = value - mean(flagged rows)
    flagged rows = ROW_DECAY * flagged rows + error / (1 + (1 + gate)**2)
    y = 2 * mean(rows of the new winners)

One program handles one head in one batch row, and keeps its rows in registers as [groups, keys per group, values]. A
state is [batch, heads, rows and then flags]. `y`, `old_rows` and `written` have one *record* per step, batch row and
head, in that order.
"""

import triton
import triton.language as tl

from spikemesh.kernels.spiking import fast_weights as sizes
from spikemesh.lm.layers.fused.kernels import kernel

NUM_GROUPS = tl.constexpr(sizes.NUM_KEY_GROUPS)
GROUP_SIZE = tl.constexpr(sizes.KEYS_PER_GROUP)
NUM_KEYS = tl.constexpr(sizes.NUM_KEYS)
HEAD_DIM = tl.constexpr(sizes.HEAD_DIM)
STATE_SIZE = tl.constexpr(sizes.HEAD_STATE_SIZE)
ROW_DECAY = tl.constexpr(sizes.ROW_DECAY)


@triton.jit
def _list_keys():
    return tl.arange(0, NUM_GROUPS)[:, None] * GROUP_SIZE + tl.arange(0, GROUP_SIZE)[None, :]


@triton.jit
def _list_old_values():
    """Return the offsets in a record of the rows that one token overwrites, [groups, values]."""
    return tl.arange(0, NUM_GROUPS)[:, None] * HEAD_DIM + tl.arange(0, HEAD_DIM)[None, :]


@triton.jit
def _load_state(state):
    """Load a head's rows, and its flags for the latest winners."""
    keys = _list_keys()
    rows = tl.load(state + keys[:, :, None] * HEAD_DIM + tl.arange(0, HEAD_DIM)[None, None, :])
    return rows, tl.load(state + NUM_KEYS * HEAD_DIM + keys)


@triton.jit
def _store_state(state, rows, flags):
    keys = _list_keys()
    tl.store(state + keys[:, :, None] * HEAD_DIM + tl.arange(0, HEAD_DIM)[None, None, :], rows)
    tl.store(state + NUM_KEYS * HEAD_DIM + keys, flags)


@triton.jit
def _pick(rows, flags):
    """Return the flagged row of each group, [groups, values]."""
    return tl.sum(rows * flags[:, :, None], 1)


@triton.jit
def _load_inputs(inputs):
    """Load a token's key scores, value and gate."""
    scores = tl.load(inputs + _list_keys()).to(tl.float32)
    value = tl.load(inputs + NUM_KEYS + tl.arange(0, HEAD_DIM)).to(tl.float32)
    gate = tl.load(inputs + NUM_KEYS + HEAD_DIM).to(tl.float32)
    return scores, value, gate


@triton.jit
def _prepare_write(value, gate, old):
    """Return the error and the strength of a write to the rows `old`."""
    return value - tl.sum(old, 0) / NUM_GROUPS, 1.0 / (1.0 + (1.0 + gate) * (1.0 + gate))


@triton.jit
def _locate_inputs(token, head, heads_per_group, num_tokens, head_stride):
    """Return the offset of a head's inputs in [matrix groups, tokens, heads per group, head_stride]."""
    group = (head // heads_per_group).to(tl.int64)
    return ((group * num_tokens + token) * heads_per_group + head % heads_per_group) * head_stride


@kernel
def forward(x, state, y, last_state, old_rows, written, num_steps, heads_per_group, head_stride):
    """Run the memory. For the backward pass, save which rows each token overwrites, and their old values."""
    row = tl.program_id(0)
    head = tl.program_id(1)
    batch_size = tl.num_programs(0)
    num_heads = tl.num_programs(1)
    state_offset = (row * num_heads + head).to(tl.int64) * STATE_SIZE
    keys = _list_keys()
    rows, flags = _load_state(state + state_offset)

    for step in range(num_steps):
        token = step * batch_size + row
        record = token.to(tl.int64) * num_heads + head
        offset = _locate_inputs(token, head, heads_per_group, num_steps * batch_size, head_stride)
        scores, value, gate = _load_inputs(x + offset)

        old = _pick(rows, flags)
        tl.store(old_rows + record * NUM_GROUPS * HEAD_DIM + _list_old_values(), old)
        tl.store(written + record * NUM_KEYS + keys, flags.to(tl.int8))
        error, strength = _prepare_write(value, gate, old)
        update = error * strength
        rows = tl.where(flags[:, :, None] > 0.0, rows * ROW_DECAY + update[None, None, :], rows)

        winners = tl.argmax(scores, 1)
        flags = (tl.arange(0, GROUP_SIZE)[None, :] == winners[:, None]).to(tl.float32)
        recalled = tl.sum(_pick(rows, flags), 0) * (2.0 / NUM_GROUPS)
        tl.store(y + record * HEAD_DIM + tl.arange(0, HEAD_DIM), recalled)

    _store_state(last_state + state_offset, rows, flags)


@kernel
def backward(
    x,
    last_state,
    old_rows,
    written,
    grad_y,
    grad_last_state,
    grad_x,
    grad_state,
    num_steps,
    heads_per_group,
    head_stride,
):
    """Undo the writes from the last to the first, and compute the gradients on the way."""
    row = tl.program_id(0)
    head = tl.program_id(1)
    batch_size = tl.num_programs(0)
    num_heads = tl.num_programs(1)
    state_offset = (row * num_heads + head).to(tl.int64) * STATE_SIZE
    keys = _list_keys()
    values = tl.arange(0, HEAD_DIM)
    rows, flags = _load_state(last_state + state_offset)
    grad_rows, grad_flags = _load_state(grad_last_state + state_offset)

    for num_done in range(num_steps):
        token = (num_steps - 1 - num_done) * batch_size + row
        record = token.to(tl.int64) * num_heads + head
        offset = _locate_inputs(token, head, heads_per_group, num_steps * batch_size, head_stride)
        scores, value, gate = _load_inputs(x + offset)
        grad_read = tl.load(grad_y + record * HEAD_DIM + values).to(tl.float32) * (2.0 / NUM_GROUPS)
        previous_flags = tl.load(written + record * NUM_KEYS + keys).to(tl.float32)
        old = tl.load(old_rows + record * NUM_GROUPS * HEAD_DIM + _list_old_values())

        # The read. The gradient of the winners' flags reaches the scores as if the flags were a softmax.
        grad_flags += tl.sum(rows * grad_read[None, None, :], 2)
        grad_rows += flags[:, :, None] * grad_read[None, None, :]
        soft = tl.exp(scores - tl.max(scores, 1)[:, None])
        soft /= tl.sum(soft, 1)[:, None]
        tl.store(grad_x + offset + keys, soft * (grad_flags - tl.sum(soft * grad_flags, 1)[:, None]))

        # The write, which used the previous token's winners.
        flags = previous_flags
        rows = tl.where(flags[:, :, None] > 0.0, old[:, None, :], rows)
        error, strength = _prepare_write(value, gate, old)
        grad_update = tl.sum(_pick(grad_rows, flags), 0)
        grad_error = grad_update * strength
        grad_gate = tl.sum(grad_update * error, 0) * -2.0 * (1.0 + gate) * strength * strength
        tl.store(grad_x + offset + NUM_KEYS + values, grad_error)
        tl.store(grad_x + offset + NUM_KEYS + HEAD_DIM, grad_gate)
        update = (error * strength)[None, None, :]
        grad_old = (-grad_error / NUM_GROUPS)[None, None, :]
        grad_flags = tl.sum(grad_rows * update + rows * grad_old, 2)
        grad_rows = tl.where(flags[:, :, None] > 0.0, grad_rows * ROW_DECAY + grad_old, grad_rows)

    _store_state(grad_state + state_offset, grad_rows, grad_flags)
