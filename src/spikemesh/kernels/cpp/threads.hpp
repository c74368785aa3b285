// Splits work over threads that are started and joined within one call.
//
// Do not include this in sources that are compiled once per instruction set. It uses standard library templates, which
// the linker could share between instruction sets (see inline.hpp).
#pragma once
#include <atomic>
#include <cstdint>
#include <memory>
#include <new>
#include <system_error>
#include <thread>
#include <vector>

namespace spikemesh {

// Calls work(item, worker) for every item in [0, num_items), where `worker` in [0, num_threads) identifies the thread.
// Items are assigned to threads nondeterministically, so results must not depend on `worker`.
template <class Work>
void parallel_for(int64_t num_items, int num_threads, const Work& work) {
    std::atomic<int64_t> next{0};
    const auto drain = [&](int worker) {
        for (int64_t item; (item = next.fetch_add(1, std::memory_order_relaxed)) < num_items;) work(item, worker);
    };
    std::vector<std::thread> threads;
    try {
        for (int worker = 1; worker < num_threads && worker < num_items; ++worker) threads.emplace_back(drain, worker);
    } catch (const std::system_error&) {
        // No more threads can be created, so the existing ones do all the work.
    }
    drain(0);
    for (std::thread& thread : threads) thread.join();
}

// Scratch memory with `size` elements per thread. Rounding up to 16 floats (64 bytes) keeps the threads from sharing
// cache lines.
template <class T>
class Scratch {
public:
    Scratch(int64_t size, int num_workers)
        : size_((size + 15) / 16 * 16),
          data_(static_cast<T*>(::operator new(static_cast<size_t>(size_ * num_workers) * sizeof(T), kCacheLine))) {}
    T* for_worker(int worker) const { return data_.get() + worker * size_; }

private:
    static constexpr std::align_val_t kCacheLine{64};
    struct Free {
        void operator()(T* data) const { ::operator delete(data, kCacheLine); }
    };
    int64_t size_;
    std::unique_ptr<T, Free> data_;
};

}  // namespace spikemesh
