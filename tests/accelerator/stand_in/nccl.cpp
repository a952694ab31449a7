// NCCL without a GPU. The ranks of a communicator are connected by Unix sockets. Each call, or group of calls,
// returns when it is complete, and a send is complete only once its receive has begun. So ranks hang unless their
// groups, in all communicators, have one order. Two ranks' sends and receives are matched in their order, and must
// agree in size. As NCCL does, it refuses two ranks on one GPU.
#include <nccl.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <functional>
#include <mutex>
#include <random>
#include <set>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "runtime.h"

using Bytes = std::string;
using Operation = std::function<void()>;

enum Channel { COLLECTIVE, TRANSFER, READY };  // READY carries the size of each receive that has begun

struct Failure {
  ncclResult_t code;
  const char* text;
};

struct Header {
  size_t size;
  Channel channel;
};

// Never deleted, since its threads may outlive it.
struct ncclComm {
  struct Peer {
    int socket = -1;
    bool has_ended = false;
    bool has_got_data = false;
    std::deque<Bytes> inbox[3];  // by channel
  };

  const std::string name;
  const int size;
  const int rank;
  const int gpu;
  std::vector<Peer> peers;
  std::vector<double> factors;  // of the operations that ncclRedOpCreatePreMulSum has made
  int split_count = 0;
  bool is_used = false;
  std::vector<int> gpus;  // by rank
  std::mutex mutex;
  std::condition_variable changed;

  ncclComm(std::string name, int size, int rank, int gpu) : name(name), size(size), rank(rank), gpu(gpu), peers(size) {}

  sockaddr_un find_address(int member) {
    sockaddr_un address{AF_UNIX};
    snprintf(address.sun_path + 1, sizeof address.sun_path - 1, "nccl-stand-in/%s/%d", name.c_str(), member);
    return address;
  }

  // Each rank calls all lower ones.
  void connect_all() {
    record("connect", gpu, this);
    int listener = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    sockaddr_un address = find_address(rank);
    if (bind(listener, reinterpret_cast<sockaddr*>(&address), sizeof address) || listen(listener, size)) {
      throw Failure{ncclInvalidUsage, "two processes have the same rank in a communicator"};
    }
    for (int lower = 0; lower < rank; lower++) {
      peers[lower].socket = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
      address = find_address(lower);
      while (connect(peers[lower].socket, reinterpret_cast<sockaddr*>(&address), sizeof address)) usleep(2000);
      write_to(lower, &rank, sizeof rank);
    }
    for (int count = rank + 1; count < size; count++) {
      int connection = TEMP_FAILURE_RETRY(accept4(listener, nullptr, nullptr, SOCK_CLOEXEC));
      int higher;
      if (!read_from(connection, &higher, sizeof higher)) throw Failure{ncclRemoteError, "a rank has ended"};
      peers.at(higher).socket = connection;
    }
    close(listener);
    for (int member = 0; member < size; member++) {
      if (member != rank) std::thread(&ncclComm::fill_inbox, this, member).detach();
    }
    for (const Bytes& part : gather(&gpu, sizeof gpu)) gpus.push_back(*reinterpret_cast<const int*>(part.data()));
    if (std::set(gpus.begin(), gpus.end()).size() < gpus.size()) throw Failure{ncclInvalidUsage, "Duplicate GPU detected"};
  }

  static bool read_from(int connection, void* target, size_t bytes) {
    for (size_t done = 0; done < bytes;) {
      ssize_t count = TEMP_FAILURE_RETRY(read(connection, static_cast<char*>(target) + done, bytes - done));
      if (count <= 0) return false;
      done += count;
    }
    return true;
  }

  void write_to(int member, const void* source, size_t bytes) {
    for (size_t done = 0; done < bytes;) {
      const char* rest = static_cast<const char*>(source) + done;
      ssize_t count = TEMP_FAILURE_RETRY(::send(peers[member].socket, rest, bytes - done, MSG_NOSIGNAL));
      if (count <= 0) throw Failure{ncclRemoteError, "a rank has ended"};
      done += count;
    }
  }

  void deliver(int sender, Channel channel, Bytes message) {
    std::lock_guard guard(mutex);
    peers[sender].inbox[channel].push_back(std::move(message));
    changed.notify_all();
  }

  void fill_inbox(int sender) {
    for (Header header; read_from(peers[sender].socket, &header, sizeof header);) {
      Bytes message(header.size, 0);
      if (read_from(peers[sender].socket, message.data(), header.size)) deliver(sender, header.channel, std::move(message));
    }
    std::lock_guard guard(mutex);
    peers[sender].has_ended = true;
    changed.notify_all();
  }

  void send(int member, Channel channel, const void* source, size_t bytes) {
    if (member == rank) return deliver(rank, channel, Bytes(static_cast<const char*>(source), bytes));
    Header header{bytes, channel};
    write_to(member, &header, sizeof header);
    write_to(member, source, bytes);
  }

  Bytes receive(int sender, Channel channel, size_t bytes) {
    std::unique_lock guard(mutex);
    auto& inbox = peers[sender].inbox[channel];
    changed.wait(guard, [&] { return !inbox.empty() || peers[sender].has_ended; });
    if (inbox.empty()) throw Failure{ncclRemoteError, "a rank has ended"};
    Bytes message = std::move(inbox.front());
    inbox.pop_front();
    if (message.size() != bytes) throw Failure{ncclInvalidUsage, "two ranks disagree on the size of a message"};
    return message;
  }

  // Sends rank r the bytes at `source + r * stride`, and returns what each rank has sent.
  std::vector<Bytes> gather(const void* source, size_t bytes, size_t stride = 0) {
    std::vector<Bytes> parts;
    for (int member = 0; member < size; member++) send(member, COLLECTIVE, to_host(source) + member * stride, bytes);
    for (int member = 0; member < size; member++) parts.push_back(receive(member, COLLECTIVE, bytes));
    return parts;
  }

  // Returns the bytes of an operation's buffer. A handshake of one byte does not count as a use of the communicator.
  char* open_buffer(const void* buffer, size_t bytes) {
    if (bytes && find_gpu(buffer) != gpu) throw Failure{ncclInvalidArgument, "a buffer is not on the communicator's GPU"};
    if (bytes > 1 && !std::exchange(is_used, true)) record("use", gpu, this);
    return to_host(buffer);
  }

  // Records the first send to each rank, and that of the whole communicator.
  void note_send(int member) {
    if (std::ranges::none_of(peers, &Peer::has_got_data)) record("link", gpu, this);
    if (!std::exchange(peers[member].has_got_data, true)) record("send", gpu, reinterpret_cast<void*>(intptr_t{gpus[member]}));
  }

  void store(void* buffer, const Bytes& content) { content.copy(open_buffer(buffer, content.size()), content.size()); }

  ncclResult_t disconnect() {
    record("disconnect", gpu, this);
    for (auto& peer : peers) shutdown(peer.socket, SHUT_RDWR);
    return ncclSuccess;
  }
};

namespace {

const char* last_error = "";
thread_local int group_depth = 0;
thread_local std::vector<Operation> grouped;
thread_local bool is_group_empty = true;
std::atomic<long> fused_count = 0;  // operations that follow another in their group

// NCCL reads its variable once, at its first operation. Without it, two communicators of a process may deadlock.
void check_launch_order(ncclComm_t comm) {
  static const char* setting = getenv("NCCL_LAUNCH_ORDER_IMPLICIT");
  static const bool is_ordered = setting && atoi(setting);
  static const ncclComm_t first = comm;
  if (!is_ordered && comm != first) record("unordered", comm->gpu, comm);
}

void count_operation(ncclComm_t comm) {
  check_launch_order(comm);
  stand_in_add_launch();
  if (group_depth && !std::exchange(is_group_empty, false)) fused_count++;
}

ncclResult_t run_now(const Operation& operation) {
  try {
    operation();
    return ncclSuccess;
  } catch (const Failure& failure) {
    last_error = failure.text;
    return failure.code;
  }
}

ncclResult_t run_with_group(ncclComm_t comm, const Operation& operation) {
  count_operation(comm);
  if (!group_depth) return run_now(operation);
  grouped.push_back(operation);
  return ncclSuccess;
}

// Calls `function` with a number of the type, and with one of the type in which such numbers are added.
template <class Function>
auto dispatch(ncclDataType_t type, Function function) {
  switch (type) {
    case ncclInt8: return function(int8_t{}, int64_t{});
    case ncclUint8: return function(uint8_t{}, int64_t{});
    case ncclInt32: return function(int32_t{}, int64_t{});
    case ncclInt64: return function(int64_t{}, int64_t{});
    case ncclFloat16: return function(__half{}, float{});
    case ncclBfloat16: return function(__nv_bfloat16{}, float{});
    case ncclFloat32: return function(float{}, float{});
    case ncclFloat64: return function(double{}, double{});
    default: throw Failure{ncclInvalidArgument, "the stand-in lacks this type of numbers"};
  }
}

size_t count_bytes(size_t count, ncclDataType_t type) {
  return count * dispatch(type, [](auto number, auto) { return sizeof number; });
}

template <class Number>
Number combine(Number first, Number second, ncclRedOp_t reduction) {
  switch (reduction) {
    case ncclProd: return first * second;
    case ncclMax: return std::max(first, second);
    case ncclMin: return std::min(first, second);
    default: return first + second;
  }
}

// Reduces `count` numbers of each rank into `target`, unless that is null.
ncclResult_t reduce(ncclComm_t comm, const void* source, void* target, size_t count, ncclDataType_t type,
                    ncclRedOp_t reduction, bool scatters) {
  return run_with_group(comm, [=] {
    size_t bytes = count_bytes(count, type);
    auto parts = comm->gather(comm->open_buffer(source, bytes), bytes, scatters ? bytes : 0);
    if (!target) return;
    dispatch(type, [&]<class Number, class Total>(Number, Total) {
      auto* result = reinterpret_cast<Number*>(comm->open_buffer(target, bytes));
      for (size_t index = 0; index < count; index++) {
        auto read = [&](int member) { return Total(reinterpret_cast<Number*>(parts[member].data())[index]); };
        Total total = read(0);
        for (int member = 1; member < comm->size; member++) total = combine(total, read(member), reduction);
        if (reduction == ncclAvg) total /= comm->size;
        if (reduction >= ncclNumOps) total *= comm->factors.at(reduction - ncclNumOps);
        result[index] = Number(total);
      }
    });
  });
}

}  // namespace

extern "C" {

long stand_in_count_fused_transfers() { return fused_count; }

// Communicators

const char* ncclGetLastError(ncclComm_t) { return last_error; }
ncclResult_t ncclCommCount(ncclComm_t comm, int* size) { return run_now([=] { *size = comm->size; }); }
ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) { return run_now([=] { *rank = comm->rank; }); }
ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t* error) { return *error = ncclSuccess; }
ncclResult_t ncclCommRegister(ncclComm_t, void* buffer, size_t, void** handle) { return run_now([=] { *handle = buffer; }); }
ncclResult_t ncclCommDeregister(ncclComm_t, void*) { return ncclSuccess; }
ncclResult_t ncclCommFinalize(ncclComm_t) { return ncclSuccess; }
ncclResult_t ncclCommDestroy(ncclComm_t comm) { return comm->disconnect(); }
ncclResult_t ncclCommAbort(ncclComm_t comm) { return comm ? comm->disconnect() : ncclSuccess; }

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  *id = {};
  snprintf(id->internal, sizeof id->internal, "%d-%u", getpid(), std::random_device()());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  *comm = new ncclComm(id.internal, size, rank, get_current_gpu());
  return run_now([=] { (*comm)->connect_all(); });
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t*) {
  return ncclCommInitRank(comm, size, id, rank);
}

ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* comm, ncclConfig_t*) {
  return run_now([=] {
    const int request[] = {color, key, parent->rank};
    std::set<std::pair<int, int>> members;
    for (const Bytes& part : parent->gather(request, sizeof request)) {
      const auto* other = reinterpret_cast<const int*>(part.data());
      if (other[0] == color) members.emplace(other[1], other[2]);
    }
    auto name = parent->name + "/" + std::to_string(parent->split_count++) + "-" + std::to_string(color);
    int rank = std::distance(members.begin(), members.find({key, parent->rank}));
    *comm = color == NCCL_SPLIT_NOCOLOR ? nullptr : new ncclComm(name, members.size(), rank, parent->gpu);
    if (*comm) (*comm)->connect_all();
  });
}

// Operations

ncclResult_t ncclGroupStart() {
  group_depth++;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (--group_depth) return ncclSuccess;
  is_group_empty = true;
  return run_now([] {
    for (const auto& operation : std::exchange(grouped, {})) operation();
  });
}

ncclResult_t ncclSend(const void* source, size_t count, ncclDataType_t type, int member, ncclComm_t comm, cudaStream_t) {
  ncclResult_t result = run_now([=] {
    size_t bytes = count_bytes(count, type);
    comm->note_send(member);
    comm->send(member, TRANSFER, comm->open_buffer(source, bytes), bytes);
  });
  if (result != ncclSuccess) return result;
  return run_with_group(comm, [=] {
    size_t room;
    comm->receive(member, READY, sizeof room).copy(reinterpret_cast<char*>(&room), sizeof room);
    if (room != count_bytes(count, type)) throw Failure{ncclInvalidUsage, "two ranks disagree on the size of a message"};
  });
}

ncclResult_t ncclRecv(void* target, size_t count, ncclDataType_t type, int member, ncclComm_t comm, cudaStream_t) {
  ncclResult_t result = run_now([=] {
    size_t bytes = count_bytes(count, type);
    comm->send(member, READY, &bytes, sizeof bytes);
  });
  if (result != ncclSuccess) return result;
  return run_with_group(comm, [=] { comm->store(target, comm->receive(member, TRANSFER, count_bytes(count, type))); });
}

ncclResult_t ncclBroadcast(const void* source, void* target, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t) {
  return run_with_group(comm, [=] {
    size_t bytes = count_bytes(count, type);
    for (int member = 0; comm->rank == root && member < comm->size; member++) {
      comm->send(member, COLLECTIVE, comm->open_buffer(source, bytes), bytes);
    }
    comm->store(target, comm->receive(root, COLLECTIVE, bytes));
  });
}

ncclResult_t ncclBcast(void* buffer, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

ncclResult_t ncclAllGather(const void* source, void* target, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t) {
  return run_with_group(comm, [=] {
    size_t bytes = count_bytes(count, type);
    Bytes whole;
    for (const Bytes& part : comm->gather(comm->open_buffer(source, bytes), bytes)) whole += part;
    comm->store(target, whole);
  });
}

ncclResult_t ncclAllReduce(const void* source, void* target, size_t count, ncclDataType_t type, ncclRedOp_t reduction,
                           ncclComm_t comm, cudaStream_t) {
  return reduce(comm, source, target, count, type, reduction, false);
}

ncclResult_t ncclReduce(const void* source, void* target, size_t count, ncclDataType_t type, ncclRedOp_t reduction,
                        int root, ncclComm_t comm, cudaStream_t) {
  return reduce(comm, source, comm->rank == root ? target : nullptr, count, type, reduction, false);
}

ncclResult_t ncclReduceScatter(const void* source, void* target, size_t count, ncclDataType_t type,
                               ncclRedOp_t reduction, ncclComm_t comm, cudaStream_t) {
  return reduce(comm, source, target, count, type, reduction, true);
}

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* reduction, void* factor, ncclDataType_t type, ncclScalarResidence_t,
                                      ncclComm_t comm) {
  return run_now([=] {
    *reduction = ncclRedOp_t(ncclNumOps + comm->factors.size());
    dispatch(type, [&]<class Number, class Total>(Number, Total) {
      comm->factors.push_back(Total(*reinterpret_cast<Number*>(to_host(factor))));
    });
  });
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }
}
