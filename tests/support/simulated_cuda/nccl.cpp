// A torch.distributed backend that stands in for NCCL. It checks its tensors as NCCL does, and sends their host memory through Gloo.
//
// Operations run in the background. Work::wait blocks the host, whereas NCCL blocks only the current stream. As in NCCL, messages have no tags,
// and an operation that exceeds the group's timeout aborts the process. Waits use the CPU, an operation with a dead peer hangs, and `shutdown`
// waits for the other ranks.
#include <ATen/ops/from_blob.h>
#include <c10/core/InferenceMode.h>
#include <pybind11/chrono.h>
#include <pybind11/functional.h>
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>

#include <thread>

PYBIND11_DECLARE_HOLDER_TYPE(T, c10::intrusive_ptr<T>, true)
extern "C" void count_sync();

namespace {
using namespace c10d;
using namespace std::chrono_literals;
using Clock = std::chrono::steady_clock;
using at::Tensor;
using Tensors = std::vector<Tensor>;
using WorkPtr = c10::intrusive_ptr<Work>;
constexpr int ALL = -1;

std::mutex history_lock;
std::vector<std::tuple<std::string, int, size_t>> history;  // (operation, group size, input bytes)

// What torch's flight recorder knows about a group: the numbers of its last enqueued and last completed operations, and the unfinished ones.
using Progress = std::tuple<long, long, std::map<long, std::string>>;
auto& progress = *new std::map<int, Progress>;  // guarded by history_lock, and never destroyed, because threads may outlive static objects
std::atomic<int> groups{0};

struct Pending final : Work {
  Tensors outputs;
  std::once_flag counted;
  using Work::finish;

  bool isCompleted() override { return std::call_once(counted, count_sync), Work::isCompleted(); }  // polling is waiting
  bool wait(std::chrono::milliseconds timeout) override {
    if (timeout != kNoTimeout) std::call_once(counted, count_sync);
    // CUDA spins all the time. A third of the time, after a short sleep, looks just as busy and leaves the cores to the other ranks.
    auto begin = Clock::now();
    for (auto pause = 200ms; !finishes_within(timeout == kNoTimeout ? pause : std::min(pause, timeout)); pause = 2ms) {
      TORCH_CHECK(timeout == kNoTimeout || Clock::now() < begin + timeout, "Operation timed out!");
      for (auto until = Clock::now() + 1ms; Clock::now() < until;) {}
    }
    return Work::wait(kNoTimeout);
  }
  bool finishes_within(std::chrono::milliseconds time) {
    std::unique_lock lock(mutex_);
    return cv_.wait_for(lock, time, [&] { return completed_; });
  }
  Tensors result() override { return outputs; }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    wait(kNoTimeout);
    auto future = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors());
    future->markCompleted(outputs);
    return future;
  }
};

struct Nccl : Backend {
  c10::intrusive_ptr<Backend> gloo;
  std::function<void(int, int)> connect;  // (device index, peer or ALL); raises if two ranks use the same GPU
  std::function<void(std::set<int>)> disconnect;  // waits until these peers call it too
  std::chrono::milliseconds timeout;
  int id = groups++;
  const char* latest = "";  // the name of the operation that is being started
  std::set<int> connected;
  std::optional<at::Device> device;
  std::shared_ptr<std::atomic<bool>> aborted = std::make_shared<std::atomic<bool>>(false);

  Nccl(c10::intrusive_ptr<Backend> gloo, std::function<void(int, int)> connect, std::function<void(std::set<int>)> disconnect,
       std::chrono::milliseconds timeout)
      : Backend(gloo->getRank(), gloo->getSize()), gloo(gloo), connect(connect), disconnect(disconnect), timeout(timeout) {}
  const std::string getBackendName() const override { return "nccl"; }
  void setSequenceNumberForGroup() override {}
  uint64_t getSequenceNumberForGroup() override { return 0; }
  void abort() override { *aborted = true, gloo.release(); }  // leaked, because destroying it would wait for stuck operations
  void shutdown() override {
    if (gloo) disconnect(connected);
    gloo.reset();
  }

  void record(const char* operation, const Tensors& inputs) {
    latest = operation;
    size_t bytes = 0;
    for (auto& t : inputs) bytes += t.numel() * t.element_size();
    std::lock_guard guard(history_lock);
    history.emplace_back(operation, getSize(), bytes);
  }

  Tensor host(const Tensor& t, int peer = ALL) {
    TORCH_CHECK_WITH(DistBackendError, gloo, "NCCL communicator was aborted");
    TORCH_CHECK_VALUE(t.is_cuda() && !t.is_sparse(), "Tensors must be CUDA and dense");
    TORCH_CHECK_VALUE(t.is_non_overlapping_and_dense(), "Tensors must be contiguous");
    TORCH_CHECK(!device || device == t.device(), "NCCL: a tensor on ", t.device(), " was passed to a group on ", *device);
    device = t.device();
    if (connected.insert(peer).second) connect(device->index(), peer);
    return at::from_blob(t.data_ptr(), {t.numel()}, [storage = t.storage()](void*) {}, at::TensorOptions(t.dtype()));
  }
  Tensors host(const Tensors& all, int peer = ALL) {
    Tensors views;
    for (auto& t : all) views.push_back(host(t, peer));
    return views;
  }
  std::vector<Tensors> host(const std::vector<Tensors>& lists) { return lists.empty() ? lists : std::vector<Tensors>(1, host(lists[0])); }

  // `work` is null if Gloo already knows that the peer is dead.
  WorkPtr pending(WorkPtr work, Tensors outputs, Tensors averaged = {}) {
    auto made = c10::make_intrusive<Pending>();
    made->outputs = outputs;
    std::lock_guard guard(history_lock);
    long number = ++std::get<0>(progress[id]);
    std::get<2>(progress[id])[number] = latest;
    std::thread([work, made, averaged, number, id = id, size = getSize(), aborted = aborted, until = Clock::now() + timeout]() mutable {
      c10::InferenceMode inference;  // the outputs may be inference tensors
      std::exception_ptr failure;
      try {
        if (!work) throw std::runtime_error("the peer is dead");
        work->wait();
        for (auto& t : averaged) t.is_floating_point() ? t.div_(size) : t.div_(size, "trunc");
      } catch (const std::exception& error) {
        while (!*aborted && Clock::now() < until) std::this_thread::sleep_for(20ms);
        if (!*aborted) {
          fprintf(stderr, "Watchdog caught collective operation timeout (%s)\n", error.what());
          std::abort();
        }
        failure = std::make_exception_ptr(std::runtime_error("NCCL communicator was aborted"));
      }
      work.reset(), averaged.clear();
      {
        std::lock_guard guard(history_lock);
        std::get<1>(progress[id]) = number;
        std::get<2>(progress[id]).erase(number);
      }
      made->finish(failure);
    }).detach();
    return made;
  }
  template <class Start> static WorkPtr unless_dead(Start start) {
    try {
      return start();
    } catch (const std::runtime_error&) {
      return {};
    }
  }
  // Gloo cannot average, so it sums and `pending` divides.
  template <class Options, class Start> WorkPtr reducing(Tensors outputs, Options options, Start start) {
    bool averages = options.reduceOp == ReduceOp::AVG;
    if (averages) options.reduceOp = ReduceOp::SUM;
    auto views = host(outputs);
    return pending(start(views, options), outputs, averages ? views : Tensors{});
  }

  WorkPtr allreduce(Tensors& t, const AllreduceOptions& options) override {
    record("all_reduce", t);
    return reducing(t, options, [&](auto& views, auto& o) { return gloo->allreduce(views, o); });
  }
  WorkPtr allreduce_coalesced(Tensors& t, const AllreduceCoalescedOptions& options) override {
    record("all_reduce", t);
    return reducing(t, options, [&](auto& views, auto& o) { return gloo->allreduce_coalesced(views, o); });
  }
  WorkPtr reduce(Tensors& t, const ReduceOptions& options) override {
    record("reduce", t);
    return reducing(t, options, [&](auto& views, auto& o) { return gloo->reduce(views, o); });
  }
  WorkPtr reduce_scatter_tensor_coalesced(Tensors& to, Tensors& from, const ReduceScatterOptions& options) override {
    record("reduce_scatter", from);
    auto given = host(from);
    return reducing(to, options, [&](auto& views, auto& o) { return gloo->reduce_scatter_tensor_coalesced(views, given, o); });
  }
  WorkPtr _reduce_scatter_base(Tensor& to, Tensor& from, const ReduceScatterOptions& options) override {
    Tensors a{to}, b{from};
    return reduce_scatter_tensor_coalesced(a, b, options);
  }
  WorkPtr allgather_into_tensor_coalesced(Tensors& to, Tensors& from, const AllgatherOptions& options) override {
    record("all_gather", from);
    auto a = host(to), b = host(from);
    return pending(gloo->allgather_into_tensor_coalesced(a, b, options), to);
  }
  WorkPtr _allgather_base(Tensor& to, Tensor& from, const AllgatherOptions& options) override {
    record("all_gather", {from});
    auto a = host(to), b = host(from);
    return pending(gloo->_allgather_base(a, b, options), {to});
  }
  WorkPtr allgather(std::vector<Tensors>& to, Tensors& from, const AllgatherOptions& options) override {
    record("all_gather", from);
    auto a = host(to);
    auto b = host(from);
    return pending(gloo->allgather(a, b, options), to[0]);
  }
  WorkPtr gather(std::vector<Tensors>& to, Tensors& from, const GatherOptions& options) override {
    record("gather", from);
    auto a = host(to);
    auto b = host(from);
    return pending(gloo->gather(a, b, options), {});
  }
  WorkPtr scatter(Tensors& to, std::vector<Tensors>& from, const ScatterOptions& options) override {
    record("scatter", from.empty() ? Tensors{} : from[0]);
    auto a = host(to);
    auto b = host(from);
    return pending(gloo->scatter(a, b, options), to);
  }
  WorkPtr alltoall_base(Tensor& to, Tensor& from, std::vector<int64_t>& got, std::vector<int64_t>& sent, const AllToAllOptions& options) override {
    record("all_to_all", {from});
    auto a = host(to).view(to.sizes()), b = host(from).view(from.sizes());
    return pending(gloo->alltoall_base(a, b, got, sent, options), {to});
  }
  WorkPtr broadcast(Tensors& t, const BroadcastOptions& options) override {
    record("broadcast", t);
    auto views = host(t);
    return pending(gloo->broadcast(views, options), t);
  }
  WorkPtr send(Tensors& t, int peer, int) override {
    record("send", t);
    auto views = host(t, peer);
    return pending(unless_dead([&] { return gloo->send(views, peer, 0); }), t);
  }
  WorkPtr recv(Tensors& t, int peer, int) override {
    record("recv", {});
    auto views = host(t, peer);
    return pending(unless_dead([&] { return gloo->recv(views, peer, 0); }), t);
  }
  WorkPtr barrier(const BarrierOptions& options) override {
    record("barrier", {});
    return count_sync(), pending(gloo->barrier(options), {});
  }
};

// DistributedDataParallel requires a timer for its device, but uses it only for statistics.
struct NoTimer final : Timer {
  explicit NoTimer(c10::Device) {}
  std::optional<int64_t> measureDifference(Event, Event) override { return std::nullopt; }
};
C10_REGISTER_TYPED_CLASS(TimerRegistry, c10::kCUDA, NoTimer)
}  // namespace

PYBIND11_MODULE(simulated_cuda, module) {
  module.def("collectives", [] {
    std::lock_guard guard(history_lock);
    return history;
  });
  module.def("progress", [] {
    std::lock_guard guard(history_lock);
    return progress;
  });
  pybind11::class_<Nccl, c10::intrusive_ptr<Nccl>, Backend>(module, "Nccl")
      .def(pybind11::init<c10::intrusive_ptr<Backend>, std::function<void(int, int)>, std::function<void(std::set<int>)>, std::chrono::milliseconds>());
}
