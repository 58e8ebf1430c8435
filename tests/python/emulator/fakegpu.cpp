// An emulated accelerator for a CPU-only build of PyTorch. See README.md.
// Device memory is host memory with another label. One boxed kernel checks an operator's devices, relabels
// its tensors, runs the CPU kernel, and relabels the results.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/InferenceMode.h>
#include <torch/library.h>
#include <unistd.h>

#include <map>
#include <set>

namespace {
using at::Tensor;
using c10::Device, c10::DeviceIndex, c10::DispatchKey, c10::IValue, c10::Storage, c10::Stream;

constexpr int DEVICES_MAX = 16;
const bool IS_CUDA = std::string(getenv("FAKEGPU") ?: "cuda") == "cuda";
const auto TYPE = IS_CUDA ? c10::kCUDA : c10::kPrivateUse1;
const auto KEY = IS_CUDA ? DispatchKey::CUDA : DispatchKey::PrivateUse1;

// In the order of COUNTERS in fakegpu.py.
enum Counter { D2H, D2H_BYTES, H2D, H2D_BYTES, ITEMS, SYNCS, DEVICE_SYNCS, KERNELS, COUNTERS };
std::atomic<int64_t> counters[COUNTERS], allocated[DEVICES_MAX], peak[DEVICES_MAX], last_stream;
std::atomic<bool> has_context[DEVICES_MAX];
thread_local DeviceIndex current = 0;
thread_local c10::StreamId streams[DEVICES_MAX];
thread_local bool wants_default_generator = false;
std::atomic<int> visible_devices = -1;
pid_t owner = 0;
int (*read_device_count)() = nullptr;
void (*on_sync)(int64_t bytes) = nullptr;
std::recursive_mutex lock;

// Like the driver, this reads CUDA_VISIBLE_DEVICES once.
int device_count() {
  if (visible_devices < 0) visible_devices = read_device_count();
  return visible_devices;
}

DeviceIndex checked(DeviceIndex index) {
  index = index < 0 ? current : index;
  TORCH_CHECK(index < device_count(), "CUDA error: invalid device ordinal");
  return index;
}

Device use(DeviceIndex index) {
  owner = owner ?: getpid();
  TORCH_CHECK(owner == getpid(), "Cannot re-initialize CUDA in forked subprocess");
  has_context[checked(index)] = true;
  return {TYPE, checked(index)};
}

// ---- Memory

struct Block {
  Storage backing;
  int index;
  int64_t bytes;
};

// Points to a storage's memory under another label, and keeps it alive.
c10::DataPtr relabel(const Storage& backing, Device device) {
  auto* block = new Block{backing, std::max<int>(device.index(), 0), device.is_cpu() ? 0 : int64_t(backing.nbytes())};
  peak[block->index] = std::max<int64_t>(peak[block->index], allocated[block->index] += block->bytes);
  auto release = [](void* context) {
    auto* block = static_cast<Block*>(context);
    allocated[block->index] -= block->bytes;
    delete block;
  };
  return {const_cast<void*>(backing.data()), block, release, device};
}

struct DeviceMemory final : c10::DeviceAllocator {
  c10::DataPtr allocate(size_t bytes) override {
    return relabel(Storage(Storage::use_byte_size_t(), bytes, c10::GetCPUAllocator()), use(-1));
  }
  void copy_data(void* to, const void* from, size_t bytes) const override { memcpy(to, from, bytes); }
  bool initialized() override { return owner != 0; }
  void emptyCache(c10::MempoolId_t) override {}
  void recordStream(const c10::DataPtr&, Stream) override {}
  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(DeviceIndex index) override {
    c10::CachingDeviceAllocator::DeviceStats stats;
    stats.allocated_bytes[0].current = allocated[index], stats.allocated_bytes[0].peak = peak[index];
    return stats;
  }
  void resetAccumulatedStats(DeviceIndex) override {}
  void resetPeakStats(DeviceIndex index) override { peak[index] = allocated[index].load(); }
} device_memory;

auto& pinned = *new std::map<const char*, size_t>;

bool is_pinned(const void* data) {
  std::lock_guard guard(lock);
  auto after = pinned.upper_bound(static_cast<const char*>(data));
  return after != pinned.begin() && data < std::prev(after)->first + std::prev(after)->second;
}

struct PinnedMemory final : c10::Allocator {
  c10::DataPtr allocate(size_t bytes) override {
    std::lock_guard guard(lock);
    auto* data = static_cast<char*>(aligned_alloc(64, bytes / 64 * 64 + 64));
    pinned[data] = bytes;
    auto release = [](void* data) {
      std::lock_guard guard(lock);
      pinned.erase(static_cast<char*>(data));
      free(data);
    };
    return {data, data, release, c10::kCPU};
  }
  void copy_data(void* to, const void* from, size_t bytes) const override { memcpy(to, from, bytes); }
} pinned_memory;

Storage relabeled(const Storage& storage, Device device) {
  auto* allocator = device.is_cpu() ? c10::GetCPUAllocator() : &device_memory;
  return Storage(Storage::use_byte_size_t(), storage.nbytes(), relabel(storage, device), allocator, true);
}

Tensor over(Storage storage, const Tensor& like) {
  auto key = storage.device().is_cpu() ? DispatchKey::CPU : KEY;
  Tensor tensor = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(key), like.dtype());
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  tensor._set_conj(like.is_conj()), tensor._set_neg(like.is_neg());
  return tensor;
}

Tensor on_host(const Tensor& t) { return t.is_cpu() ? t : over(relabeled(t.storage(), c10::kCPU), t); }

// ---- Copies. A non-blocking copy with pinned memory completes as late as CUDA allows.

struct Transfer {
  Storage host;
  char* data;
  std::string bytes;
  bool is_download;
  bool is_awaited = false;  // Whether a stream has waited for another since this copy began.
};
auto& in_flight = *new std::vector<Transfer>;

void complete(const Transfer& t) {
  if (t.is_download) memcpy(t.data, t.bytes.data(), t.bytes.size());
  TORCH_CHECK(!memcmp(t.data, t.bytes.data(), t.bytes.size()), "fakegpu: pinned memory changed during a non-blocking copy");
}

void await_transfers() {
  std::lock_guard guard(lock);
  for (auto& t : in_flight) t.is_awaited = true;
}

// A download may overwrite the source of an upload that its stream has waited for.
void complete_awaited_uploads(const char* data, size_t size) {
  std::lock_guard guard(lock);
  auto precedes = [&](const Transfer& t) {
    return t.is_awaited && !t.is_download && t.data < data + size && data < t.data + t.bytes.size();
  };
  for (auto& t : in_flight) {
    if (precedes(t)) complete(t);
  }
  in_flight.erase(std::remove_if(in_flight.begin(), in_flight.end(), precedes), in_flight.end());
}

void complete_transfers() {
  std::vector<Transfer> transfers;
  // Another thread's synchronization must not return before these copies are complete.
  std::lock_guard guard(lock);
  transfers.swap(in_flight);
  for (auto& t : transfers) complete(t);
}

void synchronize(int64_t bytes = 0) {
  counters[SYNCS]++;
  if (on_sync) on_sync(bytes);
  complete_transfers();
}

void copy(const Tensor& to, const Tensor& from, bool non_blocking) {
  if (!to.numel() || to.is_meta()) return;
  use((to.is_cpu() ? from : to).device().index());
  const Tensor& host = to.is_cpu() ? to : from;
  if (host.is_cpu()) {
    counters[to.is_cpu() ? D2H : H2D]++, counters[to.is_cpu() ? D2H_BYTES : H2D_BYTES] += host.nbytes();
  } else {
    counters[KERNELS]++;
  }
  bool is_async = host.is_cpu() && non_blocking && host.is_contiguous() && is_pinned(host.const_data_ptr());
  if (host.is_cpu() && !is_async && (to.is_cpu() || !non_blocking)) synchronize(host.nbytes());
  if (is_async && to.is_cpu()) complete_awaited_uploads(static_cast<char*>(host.data_ptr()), host.nbytes());
  on_host(to).copy_(on_host(from));
  if (is_async) {
    std::lock_guard guard(lock);
    auto* data = static_cast<char*>(host.data_ptr());
    in_flight.push_back({host.storage(), data, std::string(data, host.nbytes()), to.is_cpu()});
    if (to.is_cpu()) memset(data, 0xff, host.nbytes());  // NaN until the next synchronization
  }
}

// ---- Random numbers. Each device has a generator of its own.

struct DeviceGenerator final : c10::GeneratorImpl {
  at::Generator host = at::detail::createCPUGenerator(c10::detail::getNonDeterministicRandom());
  explicit DeviceGenerator(DeviceIndex index) : GeneratorImpl({TYPE, index}, c10::DispatchKeySet(KEY)) {}
  void set_current_seed(uint64_t seed) override { host.set_current_seed(~seed); }
  uint64_t current_seed() const override { return ~host.current_seed(); }
  uint64_t seed() override { return ~host.seed(); }
  void set_offset(uint64_t) override {}
  uint64_t get_offset() const override { return 0; }
  // The state has another size than the CPU's, so that neither generator accepts the other's.
  void set_state(const c10::TensorImpl& state) override {
    Tensor own = host.get_state();
    TORCH_CHECK_TYPE(state.is_cpu(), "RNG state must be a torch.ByteTensor");
    TORCH_CHECK(state.numel() == 2 * own.numel(), "RNG state is wrong size");
    memcpy(own.data_ptr(), state.data(), own.numel());
    host.set_state(own);
  }
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override {
    c10::impl::ExcludeDispatchKeyGuard no_modes(c10::python_ks);
    return host.get_state().repeat({2}).getIntrusivePtr();
  }
  GeneratorImpl* clone_impl() const override {
    auto* clone = new DeviceGenerator(device_.index());
    clone->host = host.clone();
    return clone;
  }
};

at::Generator& default_generator(DeviceIndex index) {
  static auto* generators = new at::Generator[DEVICES_MAX];
  auto& generator = generators[checked(index)];
  if (!generator.defined()) generator = at::make_generator<DeviceGenerator>(checked(index));
  return generator;
}

// ---- Operators

const std::set<std::string> SYNCHRONIZING = {"_local_scalar_dense", "nonzero", "equal", "masked_select", "_unique", "_unique2",
                                             "unique_dim", "unique_consecutive", "bincount", "repeat_interleave"};

template <class F> IValue map_tensors(const IValue& value, F f) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(f(value.toTensor())) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, map_tensors(list.get(i), f));
  return list;
}

void run_on_host(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& formals = op.schema().arguments();
  const std::string name = op.schema().name().substr(op.schema().name().find("::") + 2);
  const size_t base = stack->size() - formals.size();
  IValue* arguments = stack->data() + base;
  if (name == "record_stream") return stack->resize(base);
  c10::impl::ExcludeDispatchKeyGuard below(c10::autograd_dispatch_keyset_with_ADInplaceOrView | c10::autocast_dispatch_keyset);
  if (name == "copy_") {
    copy(arguments[0].toTensor(), arguments[1].toTensor(), arguments[2].toBool());
    return stack->resize(base + 1);
  }

  std::optional<Device> device;
  auto require = [&](Device other) {
    TORCH_CHECK(device.value_or(other) == other, "Expected all tensors to be on the same device, but found at least two devices, ",
                *device, " and ", other, "! (in ", name, ")");
    device = other;
  };
  // Pairs of the original and its stand-in on the host.
  std::vector<std::pair<Storage, Storage>> storages;
  std::vector<std::pair<Tensor, Tensor>> tensors;
  auto host_storage = [&](const Storage& storage) {
    for (auto& [own, host] : storages) if (own.is_alias_of(storage)) return host;
    return storages.emplace_back(storage, relabeled(storage, c10::kCPU)).second;
  };
  IValue* generator = nullptr;
  for (size_t i = 0; i < formals.size(); i++) {
    IValue& argument = arguments[i];
    bool is_written = formals[i].alias_info() && formals[i].alias_info()->isWrite(), is_index = argument.isOptionalTensorList();
    if (formals[i].name() == "generator") generator = &argument;
    if (argument.isDevice() && argument.toDevice().type() == TYPE) require(use(argument.toDevice().index())), argument = Device(c10::kCPU);
    if (argument.isStorage()) require(argument.toStorage().device()), argument = host_storage(argument.toStorage());
    argument = map_tensors(argument, [&](const Tensor& tensor) {
      if (is_index && (tensor.is_cpu() || tensor.scalar_type() == c10::kBool)) synchronize();
      if (tensor.is_cpu() && (is_index || (!tensor.dim() && !is_written))) return tensor;
      require(tensor.device());
      for (auto& [own, host] : tensors) if (own.is_same(tensor)) return host;
      return tensors.emplace_back(tensor, over(host_storage(tensor.storage()), tensor)).second;
    });
  }
  device = use(device ? device->index() : -1);
  const auto& returns = op.schema().returns();
  bool is_view = !returns.empty() && returns[0].alias_info() && !returns[0].alias_info()->isWrite();
  counters[KERNELS] += !is_view && !name.starts_with("empty");
  if (SYNCHRONIZING.count(name)) counters[ITEMS]++, synchronize();

  at::Generator own = generator && generator->isGenerator() ? generator->toGenerator() : default_generator(device->index());
  TORCH_CHECK(own.device().type() == TYPE, "Expected a '", TYPE, "' device type for generator but found 'cpu'");
  if (generator) *generator = own.get<DeviceGenerator>()->host;
  // Dropout takes no generator, so the CPU's stands in for the device's during the call.
  auto swap_generators = [&] {
    if (generator || !op.hasTag(at::Tag::nondeterministic_seeded)) return;
    at::Generator cpu = at::detail::getDefaultCPUGenerator(), host = own.get<DeviceGenerator>()->host;
    Tensor state = cpu.get_state();
    cpu.set_state(host.get_state()), host.set_state(state);
  };
  swap_generators();
  op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), stack);
  swap_generators();

  for (auto& [own, host] : storages) {
    if (own.data() != host.data()) own.set_data_ptr_noswap(relabel(host, *device)), own.set_nbytes(host.nbytes());
  }
  auto device_storage = [&](const Storage& storage) {
    for (auto& [own, host] : storages) if (host.is_alias_of(storage)) return own;
    return storages.emplace_back(relabeled(storage, *device), storage).first;
  };
  for (auto& [own, host] : tensors) {
    auto* impl = own.unsafeGetTensorImpl();
    if (auto storage = device_storage(host.storage()); !storage.is_alias_of(own.storage())) impl->set_storage_keep_dtype(storage);
    if (own.sizes() != host.sizes() || own.strides() != host.strides() || own.storage_offset() != host.storage_offset())
      impl->set_sizes_and_strides(host.sizes(), host.strides(), host.storage_offset());
  }
  for (size_t i = base; i < stack->size(); i++) {
    (*stack)[i] = map_tensors((*stack)[i], [&](const Tensor& result) {
      for (auto& [own, host] : tensors) if (host.is_same(result)) return own;
      TORCH_CHECK_NOT_IMPLEMENTED(result.layout() == c10::kStrided, "fakegpu has no sparse tensors");
      TORCH_CHECK_TYPE(IS_CUDA || result.scalar_type() != c10::kDouble, "this device does not support float64");
      // A view is an inference tensor if and only if its base is.
      c10::InferenceMode mode(is_view ? tensors.front().first.is_inference() : c10::InferenceMode::is_enabled());
      return over(device_storage(result.storage()), result);
    });
  }
}

// ---- The runtime. Streams have identities, but kernels run at once.

struct Guard final : c10::impl::DeviceGuardImplInterface {
  static Stream stream(Device device, c10::StreamId id) { return Stream(Stream::UNSAFE, {TYPE, checked(device.index())}, id); }
  c10::DeviceType type() const override { return TYPE; }
  DeviceIndex deviceCount() const noexcept override { return device_count(); }
  Device getDevice() const override { return {TYPE, current}; }
  Device exchangeDevice(Device device) const override { return {TYPE, std::exchange(current, checked(device.index()))}; }
  void setDevice(Device device) const override { current = checked(device.index()); }
  void uncheckedSetDevice(Device device) const noexcept override { current = device.index(); }
  Stream getStream(Device device) const override { return stream(device, streams[checked(device.index())]); }
  Stream getDefaultStream(Device device) const override { return stream(device, 0); }
  Stream getNewStream(Device device, int) const override { return stream(device, ++last_stream); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return stream(device, ++last_stream); }
  Stream exchangeStream(Stream s) const override { return stream(s.device(), std::exchange(streams[s.device_index()], s.id())); }
  void record(void** event, const Stream&, DeviceIndex, c10::EventFlag) const override { *event = &lock; }
  void block(void*, const Stream&) const override { await_transfers(); }
  bool queryEvent(void*) const override { return complete_transfers(), true; }
  bool queryStream(const Stream&) const override { return complete_transfers(), true; }
  void synchronizeStream(const Stream&) const override { synchronize(); }
  void synchronizeEvent(void*) const override { synchronize(); }
  void synchronizeDevice(DeviceIndex index) const override { use(index), counters[DEVICE_SYNCS]++, synchronize(); }
  double elapsedTime(void*, void*, DeviceIndex) const override { return 0; }
};

template <class Base> struct Hooks : Base {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return device_count() > 0; }
  DeviceIndex deviceCount() const override { return device_count(); }
  DeviceIndex getCurrentDevice() const override { return current; }
  bool hasPrimaryContext(DeviceIndex index) const override { return has_context[index]; }
  bool isPinnedPtr(const void* data) const override { return is_pinned(data); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
  const at::Generator& getDefaultGenerator(DeviceIndex index) const override { return default_generator(index); }
  at::Generator getNewGenerator(DeviceIndex index) const override {
    return wants_default_generator ? default_generator(index) : at::make_generator<DeviceGenerator>(index);
  }
};

struct CudaHooks final : Hooks<at::CUDAHooksInterface> {
  bool hasCUDA() const override { return isAvailable(); }
  int getNumGPUs() const override { return device_count(); }
  c10::Allocator* getCUDADeviceAllocator() const override { return &device_memory; }
};
}  // namespace

extern "C" {
// Must run before `import torch`, which looks up the CUDA hooks once.
void fakegpu_register_runtime(int (*count)()) {
  read_device_count = count;
  c10::SetAllocator(TYPE, &device_memory);
  c10::impl::registerDeviceGuard(TYPE, new Guard);
  if (!IS_CUDA) return at::RegisterPrivateUse1HooksInterface(new Hooks<at::PrivateUse1HooksInterface>);
  at::CUDAHooksRegistry()->Register("CUDAHooks", [](at::CUDAHooksArgs) { return std::make_unique<CudaHooks>(); });
}

// Pins memory that is not the allocator's, as cudaHostRegister does. A size of 0 undoes that.
int fakegpu_register_memory(const char* data, size_t bytes) {
  std::lock_guard guard(lock);
  return bytes ? !pinned.emplace(data, bytes).second : !pinned.erase(data);
}

// Routes one operator, such as "aten::add.Tensor", to its CPU kernel.
void fakegpu_register_operator(const char* space, const char* name) {
  auto* library = new torch::Library(torch::Library::IMPL, space, KEY, "fakegpu", 0);
  library->impl(name, torch::CppFunction::makeFromBoxedFunction<&run_on_host>());
}

void fakegpu_resize(c10::StorageImpl* storage, int64_t bytes) {
  Storage host(Storage::use_byte_size_t(), bytes, c10::GetCPUAllocator());
  if (size_t kept = std::min<size_t>(bytes, storage->nbytes())) memcpy(host.mutable_data(), storage->data(), kept);
  storage->set_data_ptr_noswap(relabel(host, storage->device())), storage->set_nbytes(bytes);
}

int64_t fakegpu_counter(int index) { return counters[index]; }
int fakegpu_has_context(int index) { return has_context[index]; }
int fakegpu_device_count() { return device_count(); }
void fakegpu_forget_devices() { visible_devices = -1; }
void fakegpu_on_sync(void (*callback)(int64_t)) { on_sync = callback; }
void fakegpu_want_default_generator(int wanted) { wants_default_generator = wanted; }
}
