// Python bindings of the C runtime (runtime/spikemesh.h), which runs the spiking model one token at a time.
// models/spiking/inference/runtime.py and lm/tokenizer wrap them. A `Session` is one open model with the neuron state
// of one text.
#include <algorithm>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../dispatch.hpp"
#include "runtime.h"

namespace spikemesh {
namespace {

const uint8_t* get_bytes(const nb::bytes& text) { return static_cast<const uint8_t*>(text.data()); }

// Writes the tokens of `text`, and returns their number. `merges` and `order` are those of sm_tokenizer.
size_t encode_text(In<uint32_t> merges, In<uint32_t> order, nb::bytes text, Out<uint16_t> tokens) {
    const size_t num_merges = merges.size();
    const auto is_index = [&](uint32_t index) { return index < num_merges; };
    require(num_merges < (1 << 16) - SM_END_OF_TEXT && order.size() == num_merges &&
                std::all_of(order.data(), order.data() + num_merges, is_index),
            "expected up to 65279 merges, and the indices that sort them");
    const uint8_t* bytes = get_bytes(text);
    const size_t size = text.size();
    require(tokens.size() >= size, "expected room for one token per byte");
    const sm_tokenizer tokenizer{static_cast<int>(num_merges), merges.data(), order.data()};
    size_t num_tokens = 0;
    run_without_gil([&] { num_tokens = DISPATCH(runtime)->encode(&tokenizer, bytes, size, tokens.data()); });
    return num_tokens;
}

// Returns the size of the first words of `text` that would stay the same if more text followed.
size_t measure_complete_words(nb::bytes text) {
    const RuntimeFunctions& runtime = *DISPATCH(runtime);
    const uint8_t* bytes = get_bytes(text);
    const size_t size = text.size();
    size_t end = 0;
    while (size - end >= SM_MAX_WORD_BYTES) end += static_cast<size_t>(runtime.measure_word(bytes + end, size - end));
    return end;
}

// Keeps a model file's memory alive. The runtime checks a file only when it opens it, so Python must be unable to
// change it later. A read-only view is not enough, because the object behind it may be writable.
class FileBuffer {
public:
    explicit FileBuffer(nb::handle file) {
        const bool is_mapping = file.type().is(nb::module_::import_("mmap").attr("mmap"));
        require(is_mapping || PyBytes_CheckExact(file.ptr()), "expected a model file as bytes or as a read-only mmap");
        if (PyObject_GetBuffer(file.ptr(), &view_, PyBUF_SIMPLE) != 0) throw nb::python_error();
        const bool is_read_only = view_.readonly;
        if (!is_read_only) PyBuffer_Release(&view_);
        require(is_read_only, "expected a model file as bytes or as a read-only mmap");
    }
    FileBuffer(const FileBuffer&) = delete;
    ~FileBuffer() { PyBuffer_Release(&view_); }

    const void* data() const { return view_.buf; }
    size_t size() const { return static_cast<size_t>(view_.len); }

private:
    Py_buffer view_;
};

class Session {
public:
    explicit Session(nb::handle file) : file_(file), runtime_(*DISPATCH(runtime)) {
        const char* error = nullptr;
        run_without_gil([&] { model_ = runtime_.open(file_.data(), file_.size(), &error); });
        require(model_ != nullptr, error);
    }
    ~Session() { runtime_.close(model_); }

    void reset() { runtime_.reset(get_model()); }

    // Steps through `tokens`, and writes the logits of the token after them.
    void feed(In<uint16_t> tokens, bool is_generated, Out<float> logits) {
        require_tokens(tokens);
        require(tokens.size() > 0 && logits.size() == get_vocab_size(),
                "expected at least one token, and room for all logits");
        run_exclusively([&](sm_model* model) {
            const float* latest = nullptr;
            for (size_t i = 0; i < tokens.size(); ++i) latest = runtime_.step(model, tokens.data()[i], is_generated);
            if (latest) std::copy_n(latest, logits.size(), logits.data());
        });
    }

    // Steps through `tokens`, and returns their total cross-entropy loss in nats.
    double score(In<uint16_t> tokens) {
        require_tokens(tokens);
        double total_nats = 0;
        run_exclusively([&](sm_model* model) {
            for (size_t i = 0; i < tokens.size(); ++i) {
                total_nats += runtime_.loss(model, tokens.data()[i]);
                runtime_.step(model, tokens.data()[i], false);
            }
        });
        return total_nats;
    }

    // Returns the token and the next random state.
    nb::tuple sample(float temperature, int top_k, float top_p, uint64_t random_state, nb::bytes prefix) {
        sm_sampler sampler{temperature, top_k, top_p, random_state, get_bytes(prefix), prefix.size()};
        const int token = runtime_.sample(get_model(), &sampler);
        return nb::make_tuple(token, sampler.random_state);
    }

    size_t split_prompt(nb::bytes prompt) {
        const uint8_t* bytes = get_bytes(prompt);
        const size_t size = prompt.size();
        size_t split = 0;
        run_exclusively([&](sm_model* model) { split = runtime_.split_prompt(model, bytes, size); });
        return split;
    }

    nb::dict get_statistics() const {
        const sm_statistics statistics = runtime_.get_statistics(get_model());
        nb::dict fields;
        fields["num_steps"] = statistics.num_steps;
        fields["num_synaptic_operations"] = statistics.num_synaptic_operations;
        fields["num_weight_bytes"] = statistics.num_weight_bytes;
        fields["num_memory_bytes"] = statistics.num_memory_bytes;
        return fields;
    }

    // A population is one layer of neurons, and an event is a spike. `get_events` returns one byte per neuron.
    uint64_t count_events(int population) const { return runtime_.get_population(get_model(), population).num_events; }

    nb::bytes get_events(int population) const {
        const sm_population neurons = runtime_.get_population(get_model(), population);
        return nb::bytes(neurons.events, static_cast<size_t>(neurons.num_neurons));
    }

    // Writes, for each age, what the copy head has just added to a logit because of the token of that age.
    void get_copy_logits(Out<float> by_age) const {
        const sm_model* model = get_model();
        const int num_ages = static_cast<int>(std::min<size_t>(by_age.size(), INT32_MAX));
        for (int age = 0; age < num_ages; ++age) by_age.data()[age] = runtime_.get_copy_logit(model, age);
    }

private:
    size_t get_vocab_size() const { return static_cast<size_t>(runtime_.get_statistics(get_model()).vocab_size); }

    void require_tokens(const In<uint16_t>& tokens) const {
        const size_t vocab_size = get_vocab_size();
        const auto is_token = [&](uint16_t token) { return token < vocab_size; };
        require(std::all_of(tokens.data(), tokens.data() + tokens.size(), is_token),
                "expected tokens below vocab_size");
    }

    // Every method gets the model here, while it holds the GIL. The GIL therefore protects `is_busy_`.
    sm_model* get_model() const {
        if (is_busy_) throw std::runtime_error("another thread is using this session. Give each thread its own");
        return model_;
    }

    template <class Work>
    void run_exclusively(const Work& work) {
        sm_model* model = get_model();
        is_busy_ = true;
        run_without_gil([&] { work(model); });
        is_busy_ = false;
    }

    const FileBuffer file_;
    const RuntimeFunctions& runtime_;
    sm_model* model_ = nullptr;
    bool is_busy_ = false;
};

}  // namespace

void bind_runtime(nb::module_& m) {
    m.def("encode_text", &encode_text);
    m.def("measure_complete_words", &measure_complete_words);
    nb::class_<Session>(m, "Session")
        .def(nb::init<nb::handle>())
        .def("reset", &Session::reset)
        .def("feed", &Session::feed)
        .def("score", &Session::score)
        .def("sample", &Session::sample)
        .def("split_prompt", &Session::split_prompt)
        .def("get_statistics", &Session::get_statistics)
        .def("count_events", &Session::count_events)
        .def("get_events", &Session::get_events)
        .def("get_copy_logits", &Session::get_copy_logits);
}

}  // namespace spikemesh
