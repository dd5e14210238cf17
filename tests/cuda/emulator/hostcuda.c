// Stand-ins for the CUDA runtime, the driver and NCCL: eight "GPUs" in host memory, on which all work is synchronous.
// Preloaded into a CUDA build of torch. No kernel runs: hostcuda.py computes with CPU kernels on the same memory.
#define _GNU_SOURCE
#include <driver_types.h>
#include <fcntl.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { DEVICES = 8, MAX_BLOCKS = 65536, ROW = 1 << 20 };
long hostcuda_pinned_bytes, hostcuda_nccl_bytes, hostcuda_nccl_calls, hostcuda_contexts, hostcuda_in_barrier;
static __thread int current;
static struct { char *start; size_t size; int device; } blocks[MAX_BLOCKS];  // device -1: pinned host memory
static atomic_int used;

static int allocate(void **out, size_t size, int device) {
  int n = used++;
  *out = blocks[n].start = mmap(0, size + 1, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  blocks[n].size = size, blocks[n].device = device;
  if (device < 0) hostcuda_pinned_bytes += size; else hostcuda_contexts |= 1 << device;
  return 0;
}
static int find(const char *p) {
  for (int n = 0; n < used; n++) if (blocks[n].start <= p && p < blocks[n].start + blocks[n].size) return n;
  return -1;
}
int cudaMalloc(void **out, size_t size) { return allocate(out, size, current); }
int cudaHostAlloc(void **out, size_t size, unsigned flags) {
  char *limit = getenv("PINNED_LIMIT");  // in bytes, as under WSL
  return limit && hostcuda_pinned_bytes + size > atol(limit) ? cudaErrorMemoryAllocation : allocate(out, size, -1);
}
int cudaFree(void *p) {
  int n = find(p);
  if (n < 0) return 0;
  if (blocks[n].device < 0) hostcuda_pinned_bytes -= blocks[n].size;
  munmap(p, blocks[n].size + 1), blocks[n].size = 0;
  return 0;
}
int cudaFreeHost(void *p) { return cudaFree(p); }
int cudaPointerGetAttributes(struct cudaPointerAttributes *out, const void *p) {
  int n = find(p);
  memset(out, 0, sizeof *out);
  if (n >= 0) out->type = blocks[n].device < 0 ? cudaMemoryTypeHost : cudaMemoryTypeDevice, out->device = blocks[n].device;
  return 0;
}
int cudaMemcpy(void *to, const void *from, size_t n) { memmove(to, from, n); return 0; }
int cudaMemcpyAsync(void *to, const void *from, size_t n) { return cudaMemcpy(to, from, n); }
int cudaMemsetAsync(void *to, int value, size_t n) { memset(to, value, n); return 0; }
int cudaMemGetInfo(size_t *free, size_t *total) { *free = *total = 80ul << 30; return 0; }
int cudaGetDeviceCount(int *n) { *n = DEVICES; return 0; }
int cudaGetDevice(int *n) { *n = current; return 0; }
int cudaSetDevice(int n) { current = n, hostcuda_contexts |= 1 << n; return 0; }
int cudaDriverGetVersion(int *v) { *v = 13000; return 0; }
int cudaRuntimeGetVersion(int *v) { *v = 13000; return 0; }
int cudaGetDeviceProperties(struct cudaDeviceProp *p, int device) {
  memset(p, 0, sizeof *p);
  strcpy(p->name, "host memory");
  p->major = 9, p->warpSize = 32, p->multiProcessorCount = 132, p->totalGlobalMem = 80ul << 30;
  p->maxThreadsPerBlock = 1024, p->maxThreadsPerMultiProcessor = 2048, p->regsPerMultiprocessor = 65536;
  p->uuid.bytes[0] = p->pciBusID = device + 1;
  return 0;
}
int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) { *least = 0, *greatest = -5; return 0; }
int cudaStreamCreateWithPriority(void **out) { *out = malloc(16); return 0; }
int cudaEventCreateWithFlags(void **out) { *out = malloc(16); return 0; }
double hostcuda_milliseconds;  // the devices' clock, which only a test moves
int cudaEventRecord(double *event) { *event = hostcuda_milliseconds; return 0; }
int cudaEventRecordWithFlags(double *event) { return cudaEventRecord(event); }
int cudaEventElapsedTime(float *milliseconds, double *start, double *end) { *milliseconds = *end - *start; return 0; }
int cudaDeviceCanAccessPeer(int *can) { *can = 0; return 0; }
int cudaStreamIsCapturing(void *stream, int *status) { *status = 0; return 0; }
int cudaStreamGetCaptureInfo(void *stream, int *status) { *status = 0; return 0; }
const char *cudaGetErrorString(int error) { return error == cudaErrorMemoryAllocation ? "out of memory" : "hostcuda"; }
int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *active) { *active = hostcuda_contexts >> device & 1; return 0; }
int cuCtxGetCurrent(void **out) { *out = &hostcuda_contexts; return 0; }
static int launch(void) {
  if (hostcuda_in_barrier) return 0;
  fprintf(stderr, "hostcuda: a CUDA kernel was launched and did nothing\n");
  return raise(SIGURG);
}
int cudaLaunchKernel(void) { return launch(); }
int __cudaLaunchKernel(void) { return launch(); }

// NCCL, through a mapped file. Every call blocks until its data have arrived.
typedef struct { char path[128]; } Id;
typedef struct { atomic_long arrived, full[DEVICES][DEVICES]; int devices[DEVICES]; char rows[DEVICES][ROW], mail[DEVICES][DEVICES][ROW]; } Shared;
typedef struct { Shared *shared; int rank, size; long rounds; } Comm;
static const int SIZES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2};
// A rank that keeps waking up takes the core from the one that it waits for.
static void back_off(int tries) { usleep(tries < 20 ? 50 * tries : 1000); }
static void barrier(Comm *c) {
  c->shared->arrived++, c->rounds++;
  for (int tries = 1; c->shared->arrived < c->rounds * c->size; tries++) back_off(tries);
}
int ncclGetUniqueId(Id *id) { strcpy(id->path, "/dev/shm/hostcuda-XXXXXX"); close(mkstemp(id->path)); return 0; }
int ncclCommInitRankConfig(Comm **out, int size, Id id, int rank) {
  int file = open(id.path, O_RDWR);
  if (ftruncate(file, sizeof(Shared))) return 2;
  Comm *c = *out = malloc(sizeof *c);
  *c = (Comm){mmap(0, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0), rank, size, 0};
  c->shared->devices[rank] = current;
  close(file), barrier(c), unlink(id.path);
  for (int a = 0; a < size; a++) for (int b = 0; b < a; b++) if (c->shared->devices[a] == c->shared->devices[b]) return 5;
  return 0;
}
int ncclCommInitRankScalable(Comm **out, int size, int rank, int ids, Id *id) { return ncclCommInitRankConfig(out, size, *id, rank); }
int ncclCommSplit(Comm *c, int color, int key, Comm **out) {
  Shared *s = c->shared;
  struct { int color, key; Id id; } *all[DEVICES];
  for (int r = 0; r < c->size; r++) all[r] = (void *)s->rows[r];
  all[c->rank]->color = color, all[c->rank]->key = key, barrier(c);
  int size = 0, rank = 0;
  for (int r = 0; r < c->size; r++) if (all[r]->color == color) size++, rank += all[r]->key < key || (all[r]->key == key && r < c->rank);
  if (color >= 0 && !rank) ncclGetUniqueId(&all[c->rank]->id); else all[c->rank]->id.path[0] = 0;
  barrier(c);
  Id id;
  for (int r = 0; r < c->size; r++) if (all[r]->color == color && all[r]->id.path[0]) id = all[r]->id;
  barrier(c), *out = 0;
  return color < 0 ? 0 : ncclCommInitRankConfig(out, size, id, rank);
}
int ncclCommUserRank(Comm *c, int *rank) { *rank = c->rank; return 0; }
int ncclCommCount(Comm *c, int *size) { *size = c->size; return 0; }
int ncclCommGetAsyncError(Comm *c, int *error) { *error = 0; return 0; }
const char *ncclGetLastError(void) { return "two ranks use one GPU"; }
static size_t least(size_t a, size_t b) { return a < b ? a : b; }
int ncclAllGather(const char *from, char *to, size_t count, int type, Comm *c) {
  size_t bytes = count * SIZES[type];
  hostcuda_nccl_bytes += bytes, hostcuda_nccl_calls++;
  for (size_t at = 0, n; (n = least(ROW, bytes - at)); at += n) {
    memcpy(c->shared->rows[c->rank], from + at, n), barrier(c);
    for (int r = 0; r < c->size; r++) memcpy(to + r * bytes + at, c->shared->rows[r], n);
    barrier(c);
  }
  return 0;
}
int ncclBcast(char *x, size_t count, int type, int root, Comm *c) {
  size_t bytes = count * SIZES[type];
  hostcuda_nccl_bytes += bytes, hostcuda_nccl_calls++;
  for (size_t at = 0, n; (n = least(ROW, bytes - at)); at += n) {
    if (c->rank == root) memcpy(c->shared->rows[0], x + at, n);
    barrier(c), memcpy(x + at, c->shared->rows[0], n), barrier(c);
  }
  return 0;
}
int ncclBroadcast(const char *from, char *to, size_t count, int type, int root, Comm *c) {
  if (c->rank == root) memmove(to, from, count * SIZES[type]);
  return ncclBcast(to, count, type, root, c);
}
static float from_bfloat16(uint16_t x) { union { uint32_t bits; float value; } u = {(uint32_t)x << 16}; return u.value; }
static uint16_t to_bfloat16(float x) {
  union { float value; uint32_t bits; } u = {x};
  return (u.bits + 0x7FFF + (u.bits >> 16 & 1)) >> 16;
}
#define SAME(x) (x)
#define REDUCE(T, SUM, LOAD, STORE) for (size_t i = 0; i < n / sizeof(T); i++) { \
    SUM a = LOAD(((T *)c->shared->rows[0])[i]); \
    for (int r = 1; r < c->size; r++) { \
      SUM b = LOAD(((T *)c->shared->rows[r])[i]); \
      a = op == 2 ? (a > b ? a : b) : op == 3 ? (a < b ? a : b) : a + b; \
    } \
    ((T *)(to + at))[i] = STORE(op == 4 ? a / c->size : a); }
// Ranks that pass no `to` only contribute.
static int reduce(const char *from, char *to, size_t bytes, int type, int op, Comm *c) {
  if (op == 1 || op > 4 || type == 3 || type == 5 || type > 9) return 4;
  hostcuda_nccl_bytes += bytes;
  for (size_t at = 0, n; (n = least(ROW, bytes - at)); at += n) {
    memcpy(c->shared->rows[c->rank], from + at, n), barrier(c);
    if (to) switch (type) {
      case 0: REDUCE(int8_t, int8_t, SAME, SAME) break;
      case 1: REDUCE(uint8_t, uint8_t, SAME, SAME) break;
      case 2: REDUCE(int32_t, int32_t, SAME, SAME) break;
      case 4: REDUCE(int64_t, int64_t, SAME, SAME) break;
      case 6: REDUCE(_Float16, float, SAME, SAME) break;
      case 7: REDUCE(float, float, SAME, SAME) break;
      case 8: REDUCE(double, double, SAME, SAME) break;
      case 9: REDUCE(uint16_t, float, from_bfloat16, to_bfloat16) break;
    }
    barrier(c);
  }
  return 0;
}
int ncclAllReduce(const char *from, char *to, size_t count, int type, int op, Comm *c) {
  hostcuda_nccl_calls++;
  return reduce(from, to, count * SIZES[type], type, op, c);
}
int ncclReduceScatter(const char *from, char *to, size_t count, int type, int op, Comm *c) {
  size_t bytes = count * SIZES[type];
  int error = 0;
  hostcuda_nccl_calls++;
  for (int r = 0; r < c->size; r++) error |= reduce(from + r * bytes, r == c->rank ? to : 0, bytes, type, op, c);
  return error;
}
static int pass(char *x, size_t bytes, int from, int to, Comm *c) {
  atomic_long *full = &c->shared->full[from][to];
  char *box = c->shared->mail[from][to];
  int sends = c->rank == from;
  for (size_t at = 0, n; (n = least(ROW, bytes - at)); at += n) {
    for (int tries = 1; *full == sends; tries++) back_off(tries);
    memcpy(sends ? box : x + at, sends ? x + at : box, n), *full = sends;
  }
  return 0;
}
int ncclSend(char *x, size_t count, int type, int peer, Comm *c) { return pass(x, count * SIZES[type], c->rank, peer, c); }
int ncclRecv(char *x, size_t count, int type, int peer, Comm *c) { return pass(x, count * SIZES[type], peer, c->rank, c); }

#define SUCCEED(name) int name(void) { return 0; }
SUCCEED(cudaGetLastError) SUCCEED(cudaPeekAtLastError) SUCCEED(cudaDeviceSynchronize) SUCCEED(cudaStreamSynchronize)
SUCCEED(cudaStreamQuery) SUCCEED(cudaStreamWaitEvent)
SUCCEED(cudaEventQuery) SUCCEED(cudaEventSynchronize) SUCCEED(cudaEventDestroy) SUCCEED(cudaStreamDestroy)
SUCCEED(cudaThreadExchangeStreamCaptureMode) SUCCEED(ncclGroupStart) SUCCEED(ncclGroupEnd) SUCCEED(ncclCommFinalize)
SUCCEED(ncclCommDestroy) SUCCEED(ncclCommAbort) SUCCEED(ncclCommRegister) SUCCEED(ncclCommDeregister)
