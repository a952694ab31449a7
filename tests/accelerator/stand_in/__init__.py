"""Imitated GPUs, on which torch's CUDA build runs: `python -m tests.accelerator.stand_in COMMAND...`.

The allocators, streams, process groups, DDP and FSDP2 are torch's own. Only NVIDIA's libraries and the kernels are
imitated. All work is complete when its call returns, so the stand-in shows neither races nor times; `streams.py` and
`queued_gpu.py` beside this folder do. It has no cuDNN, replays no CUDA graph, and runs nothing that Triton compiles.

__main__.py             builds the library, and runs a command with it
runtime.cpp             CUDA's runtime and driver: devices, memory, page locks, streams and events
nccl.cpp                communicators and their operations, over Unix sockets
site/sitecustomize.py   loads the library before torch, and the kernels after it, in every Python process
site/cuda_kernels.py    computes each CUDA kernel of torch by its kernel for the CPU
records.py              what tests can ask: contexts, communicators, page locks, launches, copies and waits

There are 16 GPUs, of which CUDA_VISIBLE_DEVICES chooses as usual. Without it, the first four are visible.
"""
