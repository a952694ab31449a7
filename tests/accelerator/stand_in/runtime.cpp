// CUDA's runtime and driver without a GPU. A function that is missing here reaches NVIDIA's, which returns an error.
#include "runtime.h"

#include <cuda.h>
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <optional>
#include <vector>

extern "C" {
uintptr_t stand_in_device_bit = DEVICE_BIT;
bool stand_in_is_stalled = false;  // set by tests: no event that is recorded meanwhile completes
}

namespace {

constexpr int GPUS = 16;
constexpr int HOST = -1;
constexpr size_t GPU_BYTES = size_t{80} << 30;

// Memory of a GPU, or page-locked memory of the host.
struct Block {
  uintptr_t begin;
  size_t size;
  int device;
  unsigned long inode = 0;  // of the file that was mapped when the host's memory was locked
};

std::mutex blocks_mutex;
auto& blocks = *new std::map<uintptr_t, Block>;  // by their ends; never destroyed, since torch frees memory at the exit
std::atomic<bool> has_context[GPUS];
std::atomic<uintptr_t> handle_count = 1;
std::atomic<cudaStream_t> capturing_stream = nullptr;
std::atomic<long> launch_count = 0;
std::atomic<long> bytes_to_host = 0;
thread_local int current_device = 0;
thread_local cudaError_t last_error = cudaSuccess;
thread_local long wait_count = 0;

const std::vector<int>& list_visible_gpus() {
  static const auto* gpus = [] {
    const char* chosen = getenv("CUDA_VISIBLE_DEVICES");
    auto* numbers = new std::vector<int>;
    const char* rest = chosen ? chosen : "0,1,2,3";
    for (int number, length; sscanf(rest, "%d%n", &number, &length) == 1 && number >= 0 && number < GPUS;) {
      numbers->push_back(number);
      rest += length + (rest[length] == ',');
    }
    return numbers;
  }();
  return *gpus;
}

cudaError_t fail(cudaError_t error) { return last_error = error; }

template <class Result, class Value>
cudaError_t answer(Result* result, Value value) {
  if (result) *result = value;
  return cudaSuccess;
}

cudaError_t ensure_context() {
  if (!has_context[current_device].exchange(true)) record("context", get_current_gpu());
  return cudaSuccess;
}

template <class Handle>
cudaError_t create_handle(Handle* handle) {
  *handle = reinterpret_cast<Handle>(256 * handle_count++);  // torch requires an aligned address
  return ensure_context();
}

cudaError_t count_wait() {
  wait_count++;
  return cudaSuccess;
}

// An event is a flag that says whether it was recorded during a stall.
std::atomic<bool>* to_flag(cudaEvent_t event) { return reinterpret_cast<std::atomic<bool>*>(event); }
bool is_pending(cudaEvent_t event) { return stand_in_is_stalled && (!event || *to_flag(event)); }

std::optional<Block> find_block(const void* address, size_t size = 1) {
  std::lock_guard guard(blocks_mutex);
  auto begin = reinterpret_cast<uintptr_t>(address);
  auto next = blocks.upper_bound(begin);
  if (next == blocks.end() || next->second.begin >= begin + size) return std::nullopt;
  return next->second;
}

cudaError_t add_block(const Block& block) {
  std::lock_guard guard(blocks_mutex);
  blocks[block.begin + block.size] = block;
  return ensure_context();
}

std::optional<Block> pop_block(const void* address) {
  auto block = find_block(address);
  if (!block || block->begin != reinterpret_cast<uintptr_t>(address)) return std::nullopt;
  std::lock_guard guard(blocks_mutex);
  blocks.erase(block->begin + block->size);
  return block;
}

cudaError_t allocate(void** address, size_t size, int device) {
  if (!size) return answer(address, nullptr);
  void* pages = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (pages == MAP_FAILED) return fail(cudaErrorMemoryAllocation);
  uintptr_t begin = reinterpret_cast<uintptr_t>(pages) | (device == HOST ? 0 : DEVICE_BIT);
  *address = reinterpret_cast<void*>(begin);
  return add_block({begin, size, device});
}

// Returns the inode of the file that is mapped at an address, or 0.
unsigned long find_inode(uintptr_t address) {
  FILE* maps = fopen("/proc/self/maps", "re");
  unsigned long low = 0, high = 0, inode = 0;
  while (high <= address && fscanf(maps, "%lx-%lx %*s %*s %*s %lu%*[^\n]", &low, &high, &inode) == 3) continue;
  fclose(maps);
  return low <= address && address < high ? inode : 0;
}

// A page lock holds the pages and not their address. Once they are unmapped, a real copy may use the wrong ones.
bool check_lock(const Block& block) {
  bool is_stale = block.inode && find_inode(block.begin) != block.inode;
  if (is_stale) record("stale-lock", get_current_gpu(), reinterpret_cast<void*>(block.begin));
  return !is_stale;
}

bool can_copy(const void* address, size_t size) {
  auto block = find_block(address);
  return !block || (reinterpret_cast<uintptr_t>(address) + size <= block->begin + block->size && check_lock(*block));
}

CUresult refuse_call() { return CUDA_ERROR_NOT_SUPPORTED; }

}  // namespace

int get_current_gpu() { return list_visible_gpus().at(current_device); }

int find_gpu(const void* address) {
  auto block = find_block(address);
  return block && block->device != HOST ? list_visible_gpus()[block->device] : HOST;
}

void record(const char* event, int gpu, const void* subject) {
  const char* path = getenv("DECENTRAL_TESTS_GPU_RECORDS");
  if (FILE* file = path ? fopen(path, "ae") : nullptr) {
    fprintf(file, "%s %d %d %lu\n", event, getpid(), gpu, reinterpret_cast<uintptr_t>(subject));
    fclose(file);
  }
}

extern "C" {

long stand_in_count_waits() { return wait_count; }
long stand_in_count_launches() { return launch_count; }
long stand_in_count_bytes_to_host() { return bytes_to_host; }
void stand_in_add_launch() { launch_count++; }

// Devices

cudaError_t cudaDriverGetVersion(int* version) { return answer(version, CUDART_VERSION); }
cudaError_t cudaRuntimeGetVersion(int* version) { return answer(version, CUDART_VERSION); }
cudaError_t cudaGetDevice(int* device) { return answer(device, current_device); }
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) { return answer(value, 0); }
cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) { return answer(can_access, 0); }

cudaError_t cudaGetDeviceCount(int* count) {
  *count = list_visible_gpus().size();
  return *count ? cudaSuccess : fail(cudaErrorNoDevice);
}

cudaError_t cudaSetDevice(int device) {
  if (device < 0 || device >= std::ssize(list_visible_gpus())) return fail(cudaErrorInvalidDevice);
  current_device = device;
  return ensure_context();
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  *properties = {.name = "Stand-in", .totalGlobalMem = GPU_BYTES, .warpSize = 32, .major = 9, .multiProcessorCount = 1};
  properties->uuid.bytes[0] = 1 + list_visible_gpus().at(device);
  return cudaSuccess;
}

cudaError_t cudaDeviceGetPCIBusId(char* text, int size, int device) {
  snprintf(text, size, "0000:%02x:00.0", list_visible_gpus().at(device));
  return cudaSuccess;
}

// Errors

cudaError_t cudaPeekAtLastError() { return last_error; }

cudaError_t cudaGetLastError() {
  cudaError_t error = last_error;
  last_error = cudaSuccess;
  return error;
}

// Memory

cudaError_t cudaMalloc(void** address, size_t size) { return allocate(address, size, current_device); }
cudaError_t cudaHostAlloc(void** address, size_t size, unsigned) { return allocate(address, size, HOST); }
cudaError_t cudaFreeHost(void* address) { return cudaFree(address); }

cudaError_t cudaFree(void* address) {
  auto block = pop_block(address);
  if (block) munmap(to_host(address), block->size);
  return block || !address ? cudaSuccess : fail(cudaErrorInvalidValue);
}

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  *free = *total = GPU_BYTES;
  return ensure_context();
}

cudaError_t cudaHostRegister(void* address, size_t size, unsigned) {
  if (find_block(address, size)) return fail(cudaErrorHostMemoryAlreadyRegistered);
  record("lock", get_current_gpu(), address);
  auto begin = reinterpret_cast<uintptr_t>(address);
  return add_block({begin, size, HOST, find_inode(begin)});
}

cudaError_t cudaHostUnregister(void* address) {
  auto block = pop_block(address);
  if (!block) return fail(cudaErrorHostMemoryNotRegistered);
  check_lock(*block);
  record("unlock", get_current_gpu(), address);
  return ensure_context();
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* address) {
  *attributes = {.type = cudaMemoryTypeUnregistered};
  if (auto block = find_block(address)) {
    attributes->type = block->device == HOST ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
    attributes->device = block->device == HOST ? current_device : block->device;
    attributes->devicePointer = const_cast<void*>(address);
  }
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t size, cudaMemcpyKind, cudaStream_t) {
  if (!can_copy(target, size) || !can_copy(source, size)) return fail(cudaErrorInvalidValue);
  launch_count++;
  if (find_gpu(source) != HOST && find_gpu(target) == HOST) bytes_to_host += size;
  memmove(to_host(target), to_host(source), size);
  return cudaSuccess;
}

cudaError_t cudaMemcpy(void* target, const void* source, size_t size, cudaMemcpyKind kind) {
  count_wait();
  return cudaMemcpyAsync(target, source, size, kind, nullptr);
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t size, cudaStream_t) {
  launch_count++;
  memset(to_host(target), value, size);
  return cudaSuccess;
}

// Streams and events

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) { return create_handle(stream); }
cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned) { return create_handle(stream); }
cudaError_t cudaStreamGetPriority(cudaStream_t, int* priority) { return answer(priority, 0); }
cudaError_t cudaStreamWaitEvent(cudaStream_t, cudaEvent_t, unsigned) { return cudaSuccess; }
cudaError_t cudaStreamQuery(cudaStream_t) { return cudaEventQuery(nullptr); }
cudaError_t cudaStreamSynchronize(cudaStream_t) { return count_wait(); }
cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; }
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t) { return answer(to_flag(event), stand_in_is_stalled); }
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t, unsigned) { return cudaEventRecord(event); }
cudaError_t cudaEventQuery(cudaEvent_t event) { return is_pending(event) ? cudaErrorNotReady : cudaSuccess; }
cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t, cudaEvent_t) { return answer(milliseconds, 1); }

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  *event = reinterpret_cast<cudaEvent_t>(new std::atomic<bool>);
  return ensure_context();
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  if (is_pending(event)) count_wait();
  return answer(to_flag(event), false);
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete to_flag(event);
  return cudaSuccess;
}

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  return answer(greatest, -3);
}

cudaError_t cudaDeviceSynchronize() {
  ensure_context();
  return count_wait();
}

cudaError_t cudaLaunchHostFunc(cudaStream_t, cudaHostFn_t function, void* argument) {
  function(argument);
  return cudaSuccess;
}

// Graphs. Their work is done during the capture, and cannot be replayed.

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }
cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode) { return answer(&capturing_stream, stream); }
cudaError_t cudaGraphGetNodes(cudaGraph_t, cudaGraphNode_t*, size_t* count) { return answer(count, 1); }
cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* graph, cudaGraph_t, unsigned long long) { return create_handle(graph); }
cudaError_t cudaGraphDestroy(cudaGraph_t) { return cudaSuccess; }
cudaError_t cudaGraphExecDestroy(cudaGraphExec_t) { return cudaSuccess; }

cudaError_t cudaStreamEndCapture(cudaStream_t, cudaGraph_t* graph) {
  capturing_stream = nullptr;
  return create_handle(graph);
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  return answer(status, stream && stream == capturing_stream ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone);
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long* id,
                                     cudaGraph_t* graph, const cudaGraphNode_t**,
#if CUDART_VERSION >= 13000
                                     const cudaGraphEdgeData**,
#endif
                                     size_t*) {
  answer(id, 1);
  answer(graph, reinterpret_cast<cudaGraph_t>(stream));
  return cudaStreamIsCapturing(stream, status);
}

// Kernels. One that cuda_kernels.py has not replaced fails.

unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, void*) { return fail(cudaErrorNotSupported); }

// The driver

CUresult cuInit(unsigned) { return CUDA_SUCCESS; }
CUresult cuDriverGetVersion(int* version) { return *version = CUDART_VERSION, CUDA_SUCCESS; }
CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode*) { return CUDA_SUCCESS; }
CUresult cuCtxGetCurrent(CUcontext* context) { return CUresult(answer(context, reinterpret_cast<CUcontext>(has_context))); }

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = has_context[device];
  return CUDA_SUCCESS;
}

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  void* imitation = dlsym(RTLD_DEFAULT, name);
  *function = imitation ? imitation : reinterpret_cast<void*>(refuse_call);
  return answer(result, cudaDriverEntryPointSuccess);
}
}
