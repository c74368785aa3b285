// Python bindings of the C runtime (runtime/spikemesh.h), which runs the spiking model one byte at a time.
// lm/inference/runtime.py wraps them. A `Session` is one open model with the neuron state of one text.
#include <algorithm>

#include "../arrays.hpp"
#include "../bindings.hpp"
#include "../dispatch.hpp"
#include "runtime.h"

namespace spikemesh {
namespace {

constexpr size_t kNumLogits = 256;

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

    // Steps through `text`, and writes the logits [256] of the byte after it.
    void feed(nb::bytes text, bool is_generated, Out<float> logits) {
        const auto* bytes = static_cast<const uint8_t*>(text.data());
        const size_t size = text.size();
        require(size > 0 && logits.size() == kNumLogits, "expected at least one byte, and room for 256 logits");
        run_exclusively([&](sm_model* model) {
            const float* latest = nullptr;
            for (size_t i = 0; i < size; ++i) latest = runtime_.step(model, bytes[i], is_generated);
            std::copy_n(latest, kNumLogits, logits.data());
        });
    }

    // Steps through `text`, and returns its total cross-entropy loss in nats.
    double score(nb::bytes text) {
        const auto* bytes = static_cast<const uint8_t*>(text.data());
        const size_t size = text.size();
        double total_nats = 0;
        run_exclusively([&](sm_model* model) {
            for (size_t i = 0; i < size; ++i) {
                total_nats += runtime_.loss(model, bytes[i]);
                runtime_.step(model, bytes[i], false);
            }
        });
        return total_nats;
    }

    // Returns the byte and the next random state.
    nb::tuple sample(float temperature, int top_k, float top_p, uint64_t random_state) const {
        sm_sampler sampler{temperature, top_k, top_p, random_state};
        const int byte = runtime_.sample(get_model(), &sampler);
        return nb::make_tuple(byte, sampler.random_state);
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

    // Writes, for each age, what the copy head has just added to the logit of the byte that was read that long ago.
    void get_copy_logits(Out<float> by_age) const {
        const sm_model* model = get_model();
        const int num_ages = static_cast<int>(std::min<size_t>(by_age.size(), INT32_MAX));
        for (int age = 0; age < num_ages; ++age) by_age.data()[age] = runtime_.get_copy_logit(model, age);
    }

private:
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
    nb::class_<Session>(m, "Session")
        .def(nb::init<nb::handle>())
        .def("reset", &Session::reset)
        .def("feed", &Session::feed)
        .def("score", &Session::score)
        .def("sample", &Session::sample)
        .def("get_statistics", &Session::get_statistics)
        .def("count_events", &Session::count_events)
        .def("get_events", &Session::get_events)
        .def("get_copy_logits", &Session::get_copy_logits);
}

}  // namespace spikemesh
