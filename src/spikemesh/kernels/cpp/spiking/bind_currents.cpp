// Python bindings of the kernels that compute a model's input currents: an embedding lookup fused with a causal
// convolution. `mix` is the convolution filter and `num_delays` is its length. `history` holds the input tokens, and `u`
// holds the resulting currents, with one row per channel and one column per (step, sequence) pair. See currents.hpp.
#include <algorithm>
#include <vector>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "currents.hpp"
#include "../dispatch.hpp"
#include "../threads.hpp"

namespace spikemesh {
namespace {

constexpr int64_t kThreadWork = 1 << 16;  // minimum channels * tokens per thread

// Validates the tokens and converts them to indices into the lookup table of currents.hpp. A negative token is
// padding. It maps to the index `num_values` (the vocabulary size), where that table holds zeros.
std::vector<int32_t> to_table_indices(const In<int64_t>& history, int64_t num_values) {
    std::vector<int32_t> result(history.size());
    for (size_t i = 0; i < result.size(); ++i) {
        const int64_t token = history.data()[i];
        require(token < num_values, "a token is out of range for the embedding table");
        result[i] = static_cast<int32_t>(token < 0 ? num_values : token);
    }
    return result;
}

Currents make_currents(const std::vector<int32_t>& history, const In<float>& embedding, const In<float>& mix,
                       int64_t num_delays, int64_t batch_size) {
    require(num_delays > 0 && batch_size > 0 && mix.size() % static_cast<size_t>(num_delays) == 0,
            "expected `mix` of shape [delays, channels] and a nonempty batch");
    const int64_t num_channels = static_cast<int64_t>(mix.size()) / num_delays;
    require(num_channels > 0 && embedding.size() % static_cast<size_t>(num_channels) == 0,
            "expected `embedding` of shape [vocabulary, channels]");
    const int64_t num_tokens = static_cast<int64_t>(history.size()) - (num_delays - 1) * batch_size;
    require(num_tokens >= 0 && num_tokens % batch_size == 0, "expected `history` of shape [delays - 1 + steps, batch]");
    return {num_delays, static_cast<int64_t>(embedding.size()) / num_channels, num_channels, batch_size, num_tokens,
            history.data(), embedding.data(), mix.data()};
}

template <class Work>
void for_each_channel_group(const Currents& currents, int num_threads, const Work& work) {
    require(num_threads > 0, "expected at least one thread");
    const int64_t groups = (currents.num_channels + kChannels - 1) / kChannels;
    const int64_t max_useful = currents.num_channels * currents.num_tokens / kThreadWork;
    num_threads = static_cast<int>(std::max<int64_t>(std::min({static_cast<int64_t>(num_threads), max_useful, groups}), 1));
    const Scratch<float> tables(table_size(currents), num_threads);
    run_without_gil([&] { parallel_for(groups, num_threads, [&](int64_t group, int worker) { work(group * kChannels, tables.for_worker(worker)); }); });
}

void currents_forward(In<int64_t> history, In<float> embedding, In<float> mix, Out<float> u, int64_t num_delays,
                      int64_t batch_size, int num_threads) {
    require(num_delays > 0 && mix.size() > 0, "expected at least one delay and channel");
    const std::vector<int32_t> index =
        to_table_indices(history, static_cast<int64_t>(embedding.size() * static_cast<size_t>(num_delays) / mix.size()));
    const Currents currents = make_currents(index, embedding, mix, num_delays, batch_size);
    require(static_cast<int64_t>(u.size()) == currents.num_channels * currents.num_tokens, "expected u [channels, tokens]");
    for_each_channel_group(currents, num_threads,
                           [&](int64_t channel, float* tables) { DISPATCH(currents_forward)(currents, channel, u.data(), tables); });
}

void currents_backward(In<int64_t> history, In<float> embedding, In<float> mix, In<float> grad_u, Out<float> grad_embedding,
                       Out<float> grad_mix, int64_t num_delays, int64_t batch_size, int num_threads) {
    require(num_delays > 0 && mix.size() > 0, "expected at least one delay and channel");
    const std::vector<int32_t> index =
        to_table_indices(history, static_cast<int64_t>(embedding.size() * static_cast<size_t>(num_delays) / mix.size()));
    const Currents currents = make_currents(index, embedding, mix, num_delays, batch_size);
    require(static_cast<int64_t>(grad_u.size()) == currents.num_channels * currents.num_tokens, "expected u [channels, tokens]");
    require(grad_embedding.size() == embedding.size() && grad_mix.size() == mix.size(), "gradient and parameter sizes differ");
    for_each_channel_group(currents, num_threads, [&](int64_t channel, float* tables) {
        DISPATCH(currents_backward)
        (currents, channel, grad_u.data(), grad_embedding.data(), grad_mix.data(), tables);
    });
}

}  // namespace

void bind_currents(nb::module_& m) {
    m.def("currents_forward", &currents_forward, nb::arg("history"), nb::arg("embedding"), nb::arg("mix"), nb::arg("u"),
          nb::arg("num_delays"), nb::arg("batch_size"), nb::arg("num_threads"));
    m.def("currents_backward", &currents_backward, nb::arg("history"), nb::arg("embedding"), nb::arg("mix"), nb::arg("grad_u"),
          nb::arg("grad_embedding"), nb::arg("grad_mix"), nb::arg("num_delays"), nb::arg("batch_size"), nb::arg("num_threads"));
}

}  // namespace spikemesh
