"""Decides whether a simulation with `vectorize` computes its nodes' gradients together, and says why if it does not."""

import warnings

import torch

from decentral.config.user_code import describe_error
from decentral.errors import Notice
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.tasks.joint_gradients import StackedModel
from decentral.experiment.tasks.objective import flat_parameters
from decentral.experiment.tasks.pass_size import measure_activation_bytes
from decentral.experiment.tasks.probes import RefusedProbeError, probing
from decentral.experiment.tasks.task import Task
from decentral.patches.error_texts import is_random_draw_in_vmap
from decentral.seeding import GLOBAL_GENERATOR_LOCK

NODE_BY_NODE = "gradients are computed node by node"
"""The beginning of the notice that a simulation is not vectorized."""
CPU_PASS_BYTES = 1 << 26
"""Bytes of the tensors that a pass computes on a CPU. Larger passes leave the cache, and are no faster."""
GPU_PASS_BYTES = 1 << 31
"""The same on other devices, where memory is the limit."""
LEAST_PASS_NODES = 16
"""If fewer nodes than this fit into a pass, their arithmetic outweighs the overhead that `vmap` would save."""


class _NotVectorizedError(Exception):
    """The nodes need separate passes; the message says why."""


def choose_pass_nodes(prepared: PreparedRun) -> int:
    """Return how many nodes' gradients a simulation computes in one pass; 1, with a notice, if it cannot join any."""
    if not prepared.experiment.vectorize or prepared.nodes == 1:
        return 1
    try:
        _check_method(prepared)
        _check_task(prepared.training_task)
        return _try_model(prepared.training_task)
    except _NotVectorizedError as reason:
        warnings.warn(f"{NODE_BY_NODE}, since {reason}", Notice, stacklevel=2)
        return 1


def _check_method(prepared: PreparedRun) -> None:
    name = prepared.method.algorithm.name
    clock = prepared.experiment.clock
    if prepared.is_asynchronous:
        raise _NotVectorizedError(f"the nodes of {name} step asynchronously")
    if prepared.algorithm.sends_messages or prepared.algorithm.passes_tokens:
        raise _NotVectorizedError(f"a node of {name} steps when a token or a message reaches it")
    if prepared.survives and clock is not None and (clock.crashes or clock.replay):
        raise _NotVectorizedError("nodes of a fault-tolerant run with crashes step in the order of virtual time")


def _check_task(task: Task) -> None:
    if task.groups:
        raise _NotVectorizedError("the nodes have different models")
    settings = {
        "sparsity": task.sparsity,
        "regularizers": task.local_training.regularizers or None,
        "adaptive_batch": task.batch_policy,
    }
    for key, setting in settings.items():
        if setting is not None:
            raise _NotVectorizedError(f"`{key}` works on each node's own module")


def _try_model(task: Task) -> int:
    """Run a copy of the model under `vmap`, and return the number of nodes that fit into a pass."""
    module = task.build_module()
    inputs, targets = task.build_batches(0).next()
    on_cpu = task.device.type == "cpu"
    x = flat_parameters(module)
    node_bytes = measure_activation_bytes(task.build_module(), inputs) + 3 * x.nbytes
    pass_nodes = (CPU_PASS_BYTES if on_cpu else GPU_PASS_BYTES) // node_bytes
    if pass_nodes < LEAST_PASS_NODES:
        raise _NotVectorizedError(
            f"one node's forward and backward pass uses {node_bytes / 1e6:,.0f} MB of tensors, so batching several "
            "nodes would not be faster"
        )
    buffers = {name: torch.stack([buffer, buffer]) for name, buffer in module.named_buffers()}
    at, inputs, targets = (torch.stack([tensor, tensor]) for tensor in (x, inputs, targets))
    model = StackedModel(module, task.data.loss, task.precision)
    try:
        with GLOBAL_GENERATOR_LOCK, torch.random.fork_rng(devices=[]), warnings.catch_warnings(), probing():
            warnings.filterwarnings("error", "There is a performance drop")  # an operation that vmap runs in a loop
            model.differentiate(at, buffers, inputs, targets, out=torch.empty_like(at))
    except RefusedProbeError as refusal:
        raise _NotVectorizedError(_explain_refusal(refusal.__cause__ or refusal)) from refusal
    return pass_nodes


def _explain_refusal(error: BaseException) -> str:
    if is_random_draw_in_vmap(error):
        return "the model draws random numbers, as dropout does, and each node has its own seeds for them"
    return f"`torch.func.vmap` cannot run the model: {describe_error(error)}"
