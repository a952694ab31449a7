"""All code that changes other packages, or relies on what they keep private, since no public interface does the job.

After an update of torch, accelerate or transformers, run `tests/patches/` first. It has a file for each module, which
fails when the foreign code has changed. A module's docstring names a test that fails without the patch, and the
report upstream or the public interface that would end it. Once the oldest supported version has that, delete the patch.
Patches hold no logic of training: they import only `decentral.errors`, and take callbacks.

    module                 gives                                       by
    accelerate_state       a job that looks different to accelerate    writing accelerate's shared state
    backward_pass          whether a backward pass runs or will run    frames, and autograd's engine
    checkpoint_callers     why torch asks an optimizer for its state   frames of torch.distributed.checkpoint
    checkpoint_planners    distributed checkpoints with every node     replacing methods of torch's planners
    collective_count       the collectives that a script has begun     a private method of a group; frames
    ddp_calls              the DDP of a script under `compare`         replacing methods of DDP
    ddp_internals          a hook's DDP; `Join`; buckets; hooks        private attributes of DDP and tensors
    distributed_calls      a script's collectives under a guard        replacing methods and functions of torch
    error_texts            the cause of a RuntimeError                 searching the error's text
    fsdp_internals         what a buffer of FSDP has; lone replicas    private attributes; a frame
    gloo_groups            gloo groups on one device, and their end    private options; provoking a timeout
    gloo_waits             waits that end with their connection        calling a C++ method by its symbol
    gradient_watch         a call before a gradient's first use        changing the gradient's class
    instances              the objects of a class                      the garbage collector's references
    lazy_dynamo            optimizers without importing dynamo         bypassing decorators of torch.optim
    module_hooks           hooks that copies of a module do not have   setting the module's `__reduce_ex__`
    nccl_use               whether NCCL has connected                  private names of torch's groups
    plateau_metric         one metric for `ReduceLROnPlateau`          replacing the class's `step`
    replaced_print         numba in a script that has its own `print`  replacing `print` while numba loads
    schedulers             the schedulers of an optimizer              `instances`; private attributes
    spawned_process        whether a worker imports the main script    a private flag of multiprocessing
    stream_writes          all text that a process prints              replacing a stream's `write`
    torch_names            base classes of norms; trees of tensors     importing private names
    trainer_methods        our code around the methods of a trainer    replacing methods of one object

`foreign_changes` has the error and the warning by which a patch reports that it no longer fits.

A few private names of torch are used outside this package, mostly in every step, where a further call would cost time:
`Tensor._version` and `_is_view`, `torch._foreach_*`, a module's `_parameters`, `_modules` and `_orig_mod`, an
optimizer's `_step_supports_amp_scaling`, and NCCL's `_timeout` and coalescing. `test_torch_names.py` checks them.
"""
