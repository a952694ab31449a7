"""Predict the costs of a prepared method: bytes and seconds per round, and memory per node.

The predictions rest on a dry run, in which the method's own code runs on tensors without values, and its messages are
counted and not sent. `decentral explain` prints them, together with the commands of `launch_commands`.
"""

from dataclasses import fields, is_dataclass
from math import prod
from typing import Any

import torch

from decentral.algorithms.centralized.tree_allreduce import count_bytes_sent
from decentral.config.user_code import describe_error
from decentral.data.stored_samples import StoredColumn
from decentral.errors import ConfigError
from decentral.experiment.prediction import token_traffic
from decentral.experiment.prediction.step_time import (
    Prediction,
    Setting,
    average_predictions,
    predict_ddp,
    predict_rounds,
)
from decentral.experiment.preparation.local_settings.batch_sizes import report_first_size
from decentral.experiment.preparation.node_ranks import assume_node_ranks
from decentral.experiment.preparation.prepared_run import PreparedRun, is_user_method
from decentral.experiment.tasks.optimizer import count_state_vectors
from decentral.interface.absence import begin_step
from decentral.interface.algorithm import State
from decentral.interface.processor import PassConditions, PassPrediction
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.drivers.driver import all_reduce_bytes
from decentral.runtime.drivers.dry_run import DryRun
from decentral.runtime.pieces import LARGE_BYTES, choose_piece_bytes
from decentral.runtime.transport.frames import count_frame_bytes

DRY_ROUNDS = 2000  # largest number of rounds in a dry run
MAX_DRY_RUNS = 16  # up to this number of nodes, a prediction makes a dry run of every node


def dry_run(prepared: PreparedRun, node: int) -> tuple[DryRun, State]:
    """Count what a node sends in up to DRY_ROUNDS rounds, without data and neighbors.

    Returns:
        The counts, and the State after these rounds, whose tensors store no numbers.

    Raises:
        ConfigError: the user's own method fails, or reads the values of tensors.
    """
    peer = prepared.build_peer(node)
    dry = DryRun(prepared.nodes, prepared.task.device_name)
    begin = prepared.task.batch_policy.imitate_step if prepared.task.batch_policy else begin_step
    try:
        state = prepared.algorithm.init(prepared.meta_vector(node), peer)
        for index in range(min(prepared.training_schedule.rounds, DRY_ROUNDS)):
            peer.round = index
            dry.advance(begin(prepared.algorithm, state, peer))
    except Exception as error:
        if not is_user_method(prepared.method):
            raise
        name = prepared.method.algorithm.name
        cause = f"{name} cannot be dry-run on tensors without data: {describe_error(error)}"
        raise ConfigError(
            f"{cause}. A method that reads tensor values can still train; `simulate` counts its bytes"
        ) from error
    return dry, state


def bytes_per_round(prepared: PreparedRun, node: int) -> float:
    """Return the bytes that a node sends in a round, headers included: the mean over a dry run of up to 2000 rounds.

    For an asynchronous method, return the bytes of one step of the node, assuming that all nodes are equally fast.
    """
    if prepared.is_ddp:
        agree_every = prepared.task.batch_policy and prepared.task.batch_policy.agree_every
        # With adaptive batches, the nodes agree on their batch sizes by an all-reduce of one number for each node.
        sizes = torch.empty(prepared.nodes, device="meta")
        agreement = all_reduce_bytes(sizes, prepared.nodes) / agree_every if agree_every else 0
        if prepared.algorithm.sums_along_trees:
            method: Any = prepared.algorithm
            packing = method.get_routes(prepared.nodes).packing
            nbytes = count_bytes_sent(prepared.task.layout, packing, node, method.simulated_bits)
            return float(nbytes / method.every + agreement)
        task = prepared.task
        communication = DDPCommunication(prepared.method.algorithm, task.layout, task.dtype, prepared.nodes)
        rounds = DRY_ROUNDS * communication.every
        return communication.count_bytes(rounds) / rounds + agreement
    if token_traffic.is_token_method(prepared):
        return token_traffic.bytes_per_round(prepared)[node]
    algorithm = prepared.algorithm
    graph = prepared.topology
    messages = algorithm.list_messages(prepared.meta_vector(), graph, node) if graph else None
    if messages:
        return sum(count * count_frame_bytes(payload) for count, payload in messages)
    dry, _ = dry_run(prepared, node)
    return dry.bytes_sent / min(prepared.training_schedule.rounds, DRY_ROUNDS)


def predict_step(prepared: PreparedRun, setting: Setting) -> Prediction:
    """Predict the mean time of a step, taking the slowest node in each round.

    With more than `MAX_DRY_RUNS` nodes, only the nodes with the most neighbors are considered, unless the nodes that
    take part are drawn anew in each round.
    """
    report_first_size(prepared.task)
    if prepared.is_ddp:
        return _predict_ddp(prepared, setting)
    if token_traffic.is_token_method(prepared):
        return predict_rounds([token_traffic.build_token_round(prepared)], setting)
    is_drawn = prepared.method.participation is not None  # then no single node is busy in every round
    watched = range(prepared.nodes) if prepared.nodes <= MAX_DRY_RUNS or is_drawn else prepared.busiest_nodes
    return predict_rounds((dry_run(prepared, node)[0].rounds for node in watched), setting)


def _predict_ddp(prepared: PreparedRun, setting: Setting) -> Prediction:
    """Predict the mean step of DDP, assuming that compression shrinks all buckets by the same factor."""
    every = prepared.method.algorithm.every
    itemsize = prepared.task.dtype.itemsize
    uncompressed = all_reduce_bytes(prepared.meta_vector(), prepared.nodes)
    sent_share = bytes_per_round(prepared, 0) * every / uncompressed if uncompressed else 1.0
    tensors = [round(torch.Size(block.shape).numel() * itemsize * sent_share) for block in prepared.task.layout]
    local_steps = [Prediction(setting.compute_s)] * (every - 1)
    return average_predictions([predict_ddp(tensors, setting), *local_steps])


def predict_pass(
    prepared: PreparedRun, parameters: int, step_s: float, rate_bit_s: float, latency_s: float
) -> PassPrediction | None:
    """Predict how long asynchronous streams take for a pass over the model; None if the method has no such streams.

    Of the nodes with the most neighbors, the result is for the node whose passes take the most steps.
    """
    ranks = assume_node_ranks(prepared.experiment)
    # Each rank of a node has a share of the parameters, and of the link's rate.
    conditions = PassConditions(-(-parameters // ranks), step_s, rate_bit_s / ranks, latency_s)
    predictions = (prepared.algorithm.predict_pass(node, conditions) for node in prepared.busiest_nodes)
    slowest = max(filter(None, predictions), key=lambda prediction: prediction.pass_steps, default=None)
    if slowest is None or ranks == 1:
        return slowest
    share_bytes = 4 * conditions.parameters  # the method's own copy of the rank's parameters, in float32
    return slowest._replace(
        main_memory_bytes=ranks * slowest.main_memory_bytes, gpu_bytes=slowest.gpu_bytes + share_bytes
    )


def memory_bytes(prepared: PreparedRun, node: int) -> dict[str, int]:
    """Return the peak memory of a node by purpose, in bytes, without activations, which are unknown before the run."""
    vector = prepared.meta_vector(node).nbytes
    shard = prepared.task.shards[node]
    data = prepared.task.data
    sample_bytes = sum(column[:1].nbytes for column in (data.train_inputs, data.train_targets))
    held = len(shard)
    policy = prepared.task.batch_policy
    if isinstance(data.train_inputs, StoredColumn) or data.stream is not None:
        held = prepared.task.batch_sizes[node]  # the other samples are loaded when they are needed
        if policy:
            held = policy.find_max_size(held, prepared.task.count_samples(node))
    degree = len(prepared.topology.neighbors(node)) if prepared.topology else 0
    state_bytes, frame_bytes = _count_state_and_frame_bytes(prepared, node)
    task = prepared.task.for_node(node)
    frozen = sum(parameter.nbytes for parameter in task.initial_model.parameters() if not parameter.requires_grad)
    pieces = 4 * choose_piece_bytes(task.device_name) if vector > LARGE_BYTES else 2 * vector
    is_large = vector > LARGE_BYTES and task.device_name == "cpu"
    copies = 1  # of the model, during an evaluation
    if "gradients" in prepared.diagnostics:
        copies += 1
    if prepared.is_asynchronous:
        copies += 1
    if is_large and not prepared.algorithm.reads_gradient:
        copies -= 1  # the evaluation reuses the memory of the gradient
    # Two temporaries like the largest parameter: Adam's root and quotient, or gradients that autograd has yet to add.
    temporary = 2 * max(prod(block.shape) for block in task.layout) * task.dtype.itemsize
    memory = {
        "model": vector,
        "initial model": 0 if is_large else vector,  # a large initial model is kept in a file
        "frozen parameters": frozen * (1 if task.shares_frozen else 3),
        "evaluation": copies * vector + max(pieces, temporary),
        "gradient": vector,
        "optimizer": round(count_state_vectors(prepared.optimizer_factory) * vector),
        "algorithm": state_bytes,
        "messages": (degree + 1) * frame_bytes if degree else vector,
        "samples": sample_bytes * held + (0 if prepared.task.unlabeled is None else prepared.task.unlabeled.nbytes),
    }
    ranks = assume_node_ranks(prepared.experiment)
    if ranks == 1:
        return memory
    once = ("evaluation", "algorithm", "messages")  # only at the node's first rank, or divided among its ranks
    return {name: size * (1 if name in once else ranks) for name, size in memory.items()} | {"shares": 2 * vector}


def _count_state_and_frame_bytes(prepared: PreparedRun, node: int) -> tuple[int, int]:
    """Return the bytes of a node's State, and the bytes of its largest message.

    The State is counted without model and optimizer, and at its size once the node has heard from all its neighbors.
    """
    if prepared.is_ddp:
        return 0, 0
    if token_traffic.is_token_method(prepared):
        parts, largest = token_traffic.state_and_largest_frame(prepared, node)
        return sum(map(_count_tensor_bytes, parts)), largest
    dry, state = dry_run(prepared, node)
    parts = [getattr(state, field.name) for field in fields(state) if field.name not in ("x", "local")]
    later = round(prepared.algorithm.count_later_vectors(state.x, prepared.build_peer(node)) * state.x.nbytes)
    return sum(map(_count_tensor_bytes, parts)) + later, dry.max_held_bytes


def _count_tensor_bytes(value: object) -> int:
    if isinstance(value, torch.Tensor):
        return value.nbytes
    if isinstance(value, dict):
        return sum(map(_count_tensor_bytes, value.values()))
    if isinstance(value, list | tuple):
        return sum(map(_count_tensor_bytes, value))
    if is_dataclass(value):
        return sum(_count_tensor_bytes(getattr(value, field.name)) for field in fields(value))
    return 0


def launch_commands(file: str, nodes: int, ranks_per_node: int = 1) -> list[str]:
    """Return commands that start the experiment: on one machine, on several, under MPI, and by a cluster's script."""
    return [
        f"decentral train {file} --nproc {nodes * ranks_per_node}",
        f"torchrun --nnodes {nodes} --nproc-per-node {ranks_per_node} --node-rank NUMBER --master-addr FIRST_HOST "
        f"--master-port 29400 -m decentral train {file}",
        f"mpirun -n {nodes * ranks_per_node} --hostfile HOSTS --bind-to none -x DECENTRAL_SECRET "
        f"decentral train {file}",
        f"decentral launch {file} --with slurm  # or mpirun, kubernetes, ...: see --help",
    ]
