// A fake torch device that uses host memory and CPU kernels. As with a GPU, torch rejects operations that mix its
// tensors with CPU tensors. Synchronizations with the host are counted.
// Per-operator headers halve the compile time compared with <ATen/ATen.h>, which <ATen/autocast_mode.h> also includes.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/_reshape_alias_cpu_dispatch.h>
#include <ATen/ops/as_strided_cpu_dispatch.h>
#include <ATen/ops/conv2d.h>
#include <ATen/ops/convolution.h>
#include <ATen/ops/convolution_backward.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_strided.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/linear.h>
#include <ATen/ops/view_cpu_dispatch.h>
#include <c10/core/Allocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <atomic>
#include <cstdlib>
#include <cstring>

namespace {
using at::Tensor;
constexpr auto kSecond = c10::DeviceType::PrivateUse1;
std::atomic<long> waits{0};

struct Memory final : c10::Allocator {
  c10::DataPtr allocate(size_t n) override {
    void* p = n ? std::aligned_alloc(64, (n + 63) / 64 * 64) : nullptr;
    return {p, p, &std::free, c10::Device(kSecond, 0)};
  }
  c10::DeleterFnPtr raw_deleter() const override { return &std::free; }
  void copy_data(void* to, const void* from, std::size_t n) const override { std::memcpy(to, from, n); }
};
Memory memory;
REGISTER_ALLOCATOR(kSecond, &memory);

// One device with one stream, on which all operations are synchronous.
struct Guard final : c10::impl::DeviceGuardImplInterface {
  explicit Guard(c10::DeviceType) {}
  Guard() = default;
  static c10::Device only() { return {kSecond, 0}; }
  static c10::Stream stream() { return c10::Stream(c10::Stream::DEFAULT, only()); }
  c10::DeviceType type() const override { return kSecond; }
  c10::Device exchangeDevice(c10::Device) const override { return only(); }
  c10::Device getDevice() const override { return only(); }
  void setDevice(c10::Device) const override {}
  void uncheckedSetDevice(c10::Device) const noexcept override {}
  c10::Stream getStream(c10::Device) const override { return stream(); }
  c10::Stream getDefaultStream(c10::Device) const override { return stream(); }
  c10::Stream exchangeStream(c10::Stream) const override { return stream(); }
  c10::DeviceIndex deviceCount() const noexcept override { return 1; }
  void record(void**, const c10::Stream&, const c10::DeviceIndex, const c10::EventFlag) const override {}
  void block(void*, const c10::Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  void destroyEvent(void*, const c10::DeviceIndex) const noexcept override {}
  bool queryStream(const c10::Stream&) const override { return true; }
  void synchronizeStream(const c10::Stream&) const override {}
  void synchronizeEvent(void*) const override {}
};
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isAvailable() const override { return true; }
  bool isBuilt() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  void init() const override {}
  at::Generator getNewGenerator(c10::DeviceIndex) const override { return at::detail::createCPUGenerator(1); }
};

Tensor empty(c10::IntArrayRef size, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
             std::optional<at::Device>, std::optional<bool>, std::optional<at::MemoryFormat> format) {
  const c10::DispatchKeySet keys(c10::DispatchKey::PrivateUse1);
  return at::detail::empty_generic(size, &memory, keys, c10::dtype_or_default(dtype), format);
}

Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<at::ScalarType> dtype,
                     std::optional<at::Layout>, std::optional<at::Device>, std::optional<bool>) {
  const c10::DispatchKeySet keys(c10::DispatchKey::PrivateUse1);
  return at::detail::empty_strided_generic(size, stride, &memory, keys, c10::dtype_or_default(dtype));
}

// Return a CPU view of `x`. An empty `x` gets a new tensor, which an operation may resize.
Tensor cpu_view(const Tensor& x) {
  if (!x.defined() || x.device().type() != kSecond) return x;
  const auto options = at::TensorOptions().dtype(x.scalar_type()).device(at::kCPU);
  if (x.numel() == 0) return at::empty(x.sizes(), options);
  return at::from_blob(x.data_ptr(), x.sizes(), x.strides(), [x](void*) {}, options);
}

Tensor to_device(const Tensor& x) {
  if (!x.defined()) return x;
  auto y = at::empty_strided(x.sizes(), x.strides(), x.options().device(Guard::only()));
  cpu_view(y).copy_(x);
  return y;
}

Tensor copy_from(const Tensor& x, const Tensor& to, bool) {
  waits += x.device() != to.device();
  cpu_view(to).copy_(cpu_view(x));
  return to;
}

Tensor copy_from_and_resize(const Tensor& x, const Tensor& to) { return copy_from(x, to.resize_(x.sizes()), false); }

at::Scalar item(const Tensor& x) {
  waits++;
  return cpu_view(x).item();
}

const Tensor& resize(const Tensor& x, c10::SymIntArrayRef size, std::optional<at::MemoryFormat>) {
  const auto sizes = C10_AS_INTARRAYREF_SLOW(size);
  const size_t needed = (x.storage_offset() + c10::multiply_integers(sizes)) * x.itemsize();
  auto* storage = x.storage().unsafeGetStorageImpl();
  if (needed > storage->nbytes()) {
    auto larger = memory.allocate(needed);
    if (storage->nbytes()) std::memcpy(larger.get(), storage->data(), storage->nbytes());
    storage->set_data_ptr(std::move(larger));
    storage->set_nbytes(needed);
  }
  x.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  return x;
}

Tensor as_strided(const Tensor& x, c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<int64_t> offset) {
  return at::cpu::as_strided(x, size, stride, offset);
}
Tensor view(const Tensor& x, c10::SymIntArrayRef size) { return at::cpu::view(x, C10_AS_INTARRAYREF_SLOW(size)); }
Tensor reshape_alias(const Tensor& x, c10::IntArrayRef size, c10::IntArrayRef stride) {
  return at::cpu::_reshape_alias(x, size, stride);
}

Tensor convolution(const Tensor& x, const Tensor& w, const std::optional<Tensor>& b, at::IntArrayRef stride,
                   at::IntArrayRef padding, at::IntArrayRef dilation, bool transposed, at::IntArrayRef more,
                   int64_t groups) {
  const auto bias = b.has_value() ? std::optional<Tensor>(cpu_view(*b)) : std::nullopt;
  return to_device(
      at::convolution(cpu_view(x), cpu_view(w), bias, stride, padding, dilation, transposed, more, groups));
}

std::tuple<Tensor, Tensor, Tensor> convolution_backward(const Tensor& g, const Tensor& x, const Tensor& w,
                                                        at::IntArrayRef stride, at::IntArrayRef padding,
                                                        at::IntArrayRef dilation, bool transposed,
                                                        at::IntArrayRef more, int64_t groups,
                                                        std::array<bool, 3> wanted) {
  const auto [dx, dw, db] =
      at::convolution_backward(cpu_view(g), cpu_view(x), cpu_view(w), at::IntArrayRef({w.size(0)}), stride,
                               padding, dilation, transposed, more, groups, wanted);
  return {to_device(dx), to_device(dw), to_device(db)};
}

// Apply `change` to every tensor in `value`.
template <typename Change>
c10::IValue map_tensors(const c10::IValue& value, Change change) {
  if (value.isTensor()) return change(value.toTensor());
  if (value.isTensorList()) {
    std::vector<Tensor> all;
    for (const Tensor& x : value.toTensorVector()) all.push_back(change(x));
    return all;
  }
  if (value.isOptionalTensorList()) {
    c10::List<std::optional<Tensor>> all;
    for (const auto& x : value.toOptionalTensorVector())
      all.push_back(x.has_value() ? std::optional<Tensor>(change(*x)) : std::nullopt);
    return all;
  }
  return value.isDevice() ? c10::IValue(c10::Device(at::kCPU)) : value;
}

// Run any other operation with the CPU kernel on the same memory.
void cpu_fallback(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  std::vector<std::pair<Tensor, Tensor>> known;  // pairs of CPU view and original
  bool foreign = false;
  const auto bring = [&](const Tensor& x) {
    foreign |= x.defined() && x.device().type() != kSecond && x.dim() > 0;
    if (x.defined() && x.device().type() == kSecond) known.emplace_back(cpu_view(x), x);
    return x.defined() && x.device().type() == kSecond ? known.back().first : x;
  };
  const size_t taken = op.schema().arguments().size(), given = op.schema().returns().size();
  for (size_t i = stack->size() - taken; i < stack->size(); i++) (*stack)[i] = map_tensors((*stack)[i], bring);
  TORCH_CHECK(known.empty() || !foreign, op.schema().name(), " expected all tensors to be on the same device");
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
  const auto back = [&](const Tensor& y) {
    for (const auto& [seen, original] : known) {
      if (!y.defined() || seen.unsafeGetTensorImpl() != y.unsafeGetTensorImpl()) continue;
      if (original.sizes() != y.sizes() || original.data_ptr() != y.data_ptr())  // it was resized
        cpu_view(original.resize_(y.sizes())).copy_(y);
      return original;
    }
    return to_device(y);
  };
  for (size_t i = stack->size() - given; i < stack->size(); i++) (*stack)[i] = map_tensors((*stack)[i], back);
}

TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty.memory_format", empty);
  m.impl("empty_strided", empty_strided);
  m.impl("_copy_from", copy_from);
  m.impl("_copy_from_and_resize", copy_from_and_resize);
  m.impl("_local_scalar_dense", item);
  m.impl("resize_", resize);
  m.impl("as_strided", as_strided);
  m.impl("view", view);
  m.impl("_reshape_alias", reshape_alias);
  m.impl("convolution_overrideable", convolution);
  m.impl("convolution_backward_overrideable", convolution_backward);
}
TORCH_LIBRARY_IMPL(_, PrivateUse1, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&cpu_fallback>()); }

// Under autocast, linear and conv2d run in bfloat16, as on real devices.
struct Uncast {
  c10::impl::ExcludeDispatchKeyGuard guard{c10::DispatchKey::AutocastPrivateUse1};
};
Tensor lower(const Tensor& x) { return x.scalar_type() == at::kFloat ? x.to(at::kBFloat16) : x; }
std::optional<Tensor> lower(const std::optional<Tensor>& x) { return x ? std::optional(lower(*x)) : x; }

Tensor linear(const Tensor& x, const Tensor& w, const std::optional<Tensor>& b) {
  const Uncast uncast;
  return at::linear(lower(x), lower(w), lower(b));
}
Tensor conv2d(const Tensor& x, const Tensor& w, const std::optional<Tensor>& b, c10::SymIntArrayRef stride,
              c10::SymIntArrayRef padding, c10::SymIntArrayRef dilation, c10::SymInt groups) {
  const Uncast uncast;
  return at::conv2d_symint(lower(x), lower(w), lower(b), stride, padding, dilation, groups);
}

TORCH_LIBRARY_IMPL(_, AutocastPrivateUse1, m) { m.fallback(torch::CppFunction::makeFallthrough()); }
TORCH_LIBRARY_IMPL(aten, AutocastPrivateUse1, m) {
  m.impl("linear", linear);
  m.impl("conv2d", conv2d);
}
}  // namespace

extern "C" void start() { at::RegisterPrivateUse1HooksInterface(new Hooks()); }
extern "C" long waited() { return waits.exchange(0); }  // synchronizations since the last call
