// What the imitation of NCCL needs of the imitation of CUDA.
#pragma once

#include <cstdint>

// Set in every address of a GPU's memory, so that the host crashes if it reads there, as it does with a real GPU.
constexpr uintptr_t DEVICE_BIT = uintptr_t{1} << 52;

// Returns where the bytes of an address on a GPU really are.
inline char* to_host(const void* address) {
  return reinterpret_cast<char*>(reinterpret_cast<uintptr_t>(address) & ~DEVICE_BIT);
}

// Returns the machine's number of this thread's GPU, which does not depend on CUDA_VISIBLE_DEVICES.
int get_current_gpu();

// Returns the machine's number of the GPU that holds an address, or -1.
int find_gpu(const void* address);

// Counts a kernel, a copy or an operation of NCCL that this process begins.
extern "C" void stand_in_add_launch();

// Appends a line to the file that records.py reads. `subject` tells communicators or page locks apart.
void record(const char* event, int gpu, const void* subject = nullptr);
