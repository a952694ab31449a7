"""Import paths that releases had, and where their modules are today. `install` keeps them importable."""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any

MOVED = {
    "config": "missing_packages notices operating_system registry shipped signatures text_encoding text_files "
    "user_code user_errors data.text_layout data.readers.text_layout",
    "topology.files": "topology.dot_files topology.edge_lists topology.file_graph topology.graph_files "
    "topology.listed_edges topology.matrix_graph topology.pasted_edges topology.text_matrices",
    "topology.walks": "topology.markov_chain topology.random_walk topology.token_population topology.walk_steps",
    "interface": "algorithms.algorithm double_precision fused fused_loops peer",
    "patches": "integrations.loop.ddp.gradient_watch integrations.loop.model.module_hooks "
    "integrations.trainers.accelerate_state interface.lazy_dynamo runtime.transport.media.gloo_waits",
    "optim": "training.muon",
    "data": "algorithms.federated.pacing",
    "data.readers": "data.array_archives data.arrow_tables data.cifar data.earlier_tables data.idx_files data.mnist "
    "data.pickled_arrays data.picture_folders data.pictures data.text_cells data.text_numbers data.text_tables",
    "algorithms.mixers": "compression.pruning_mask",
    "runtime": "drivers events launch simulator timeline transport training.averaged_model training.batch_agreement "
    "training.bitwise_equality training.cpu_share training.initial_model training.kept_buffers training.matched_models "
    "training.parameter_views training.shards training.state_serialization training.step_checks training.stragglers "
    "results.atomic_write",
    "runtime.planning": "training.consensus_step training.method_loading training.method_source_checks "
    "training.method_trial training.method_trial_runs",
    "runtime.coordination": "runtime.transport.store.checkpoint_coordinator",
    "runtime.survival": "runtime.coordination.quorum runtime.launch.groups.guarded_collectives "
    "runtime.launch.nodes.lifeline runtime.launch.supervision.leaving",
    "runtime.survival.protocol": "runtime.transport.groups.surviving_group",
    "runtime.transport": "runtime.transport.survival.control_links runtime.transport.survival.state_offer "
    "runtime.transport.survival.state_transfer",
    "integrations.loop.survival": "integrations.loop.state.last_model integrations.loop.steps.early_exit",
    "integrations.loop.watch": "integrations.loop.model.first_backward integrations.loop.optimizers.lone_parameters "
    "integrations.loop.optimizers.scaling_watch integrations.loop.optimizers.step_guard "
    "integrations.loop.state.load_detection integrations.loop.state.new_start integrations.loop.steps.batch_sizes "
    "integrations.loop.steps.first_gradient integrations.loop.steps.script_collectives runtime.reset_watch",
    "runtime.ddp": "training.ddp_communication training.ddp_shared_memory",
    "experiment": "api benchmarks chaos checkpoint prediction report results tracing training",
}
"""By today's package, the modules and packages that have moved into it and kept their last name."""

MOVED_DOWN: dict[str, str] = {
    "runtime.transport.media": "active_waiting gloo gloo_waits interfaces memory_files mpi mpi_context mpi_windows "
    "nccl process_group_links shared_memory shared_slots",
    "runtime.transport.messaging": "channel exchanges latest_value_inbox latest_value_outbox messages "
    "processor_budget pushes responses slot small_vectors",
    "runtime.transport.groups": "barrier collectives gather graph_group shared_memory_group spanning_tree "
    "surviving_group tree_messages",
    "runtime.transport.survival": "activity bridges edges liveness membership notices "
    "partitions readmission relinking round_agreement surviving_neighbors",
    "runtime.transport.store": "checkpoint_coordinator clock_offset signed_store timed_store",
    "runtime.transport.gpu": "devices pinned_memory streams transfer_watch",
    "runtime.launch.launchers": "detection mpi_library rank_count slurm torchrun",
    "runtime.launch.rendezvous": "admission job_secret link_address link_probes meeting store_keeper stores tls",
    "runtime.launch.groups": "address_backend default_group guarded_collectives node_group process_groups "
    "transport_choice",
    "runtime.launch.supervision": "independent_ranks job_store script_job survival",
    "runtime.launch.checks": "doctor job_doctor probes subprocess_probe",
    "runtime.launch.scripts": "job_script own_files",
    "integrations.loop.arguments": "data_parallel method_description needed_samples overrides plans rank_agreement "
    "settings trials",
    "integrations.loop.model": "flat_model model_average module_hooks recomputation rounded_parameters "
    "sharded_model weight_matching",
    "integrations.loop.optimizers": "closures inner_optimizers schedulers step_guard user_optimizer",
    "integrations.loop.steps": "batch_agreement first_gradient joining round_progress rounded_messages "
    "rounds step_loop",
    "integrations.loop.ddp": "ddp_reducer gradient_watch plain_rounds",
    "integrations.loop.state": "checkpoint_planners distributed_checkpoint load_detection new_start "
    "saved_state shared_state",
    "integrations.loop.measurement": "printed_values reported_values step_log",
    "experiment.setup": "consensus_steps fewer_nodes gradient_times participation preparation private_setup "
    "refusal_search same_inputs separate_models simulator_setup sites stragglers stream_plans unused_settings",
    "experiment.comparison": "budget compare finished_runs limit search tuning",
    "experiment.scoring": "data_distribution diagnostics evaluation gradient_noise node_evaluation privacy_claims "
    "sharpness site_evaluation token_recovery",
    "experiment.exporting": "export matched_export pretrained_export",
    "experiment.checkpoint": "recovery resume",
    "experiment.results": "recorded_encoding recorded_experiment shared_record transport_names",
    "experiment.report": "progress",
}
"""By subpackage, the modules that have moved into it from the package above it."""

RENAMED = {
    "own_script": "experiment.scripts",
    "wrapping": "integrations.loop",
    "integrations.loop.model.recomputation": "patches.backward_pass",
    "runtime.launch.rendezvous.tls": "runtime.transport.media.gloo",
    "runtime.coordination.end_request": "runtime.coordination.synchronous_stop",
    "runtime.coordination.evaluations": "runtime.coordination.asynchronous_stop",
    "runtime.transport.courier": "runtime.transport.control_links",
    "runtime.transport.losses": "runtime.survival.protocol.membership",
    "runtime.transport.survival": "runtime.survival.protocol",
    "runtime.launch.supervision.survival": "runtime.survival.building",
    "integrations.loop.load_within_round": "integrations.loop.watch.new_start",
    "integrations.loop.state.load_within_round": "integrations.loop.watch.new_start",
    "integrations.loop.steps.rounds": "integrations.loop.replica",
    "integrations.loop.steps.round_progress": "integrations.loop.replica",
    "integrations.loop.ddp.plain_rounds": "integrations.loop.ddp.ddp_replica",
    "experiment.training.hosted_stack": "experiment.training.simulated_nodes",
    "experiment.training.module_passes": "experiment.training.hosted_rank",
    "training.data": "data.dataset",
    "experiment.training.deferred_evaluation": "experiment.training.asynchronous_evaluation",
    "simulator.surviving": "runtime.simulator.surviving_rounds",
    "optim.state": "interface.optimizer_state",
    "algorithms.compressed.payload_decoding": "algorithms.payload_decoding",
}

OLD_NAMES = {
    "peer": {"GONE": "SENDER_DIED", "LAST": "FINAL_PUSH", "Letter": "Message", "Messages": "ExchangeMessages"},
    "training.data": {"load": "decentral.data.loading:load_data"},
    "integrations.trainers.accelerate_state": {
        "read_own_batches": "decentral.integrations.trainers.shuffles:read_own_batches",
        "run_within": "decentral.patches.trainer_methods:run_within",
    },
}
"""Names that only an old path has, and those of today."""

_PATHS = {old: f"{new}.{old.rpartition('.')[2]}" for new, olds in MOVED.items() for old in olds.split()} | RENAMED
_PATHS |= {
    f"{subpackage.rpartition('.')[0]}.{name}": f"{subpackage}.{name}"
    for subpackage, names in MOVED_DOWN.items()
    for name in names.split()
}


def find_new_path(path: str) -> str | None:
    """Return today's path of a module that has moved, also with its package; None for any other."""
    package, *parts = path.split(".")
    for length in range(len(parts), 0, -1):
        if package == "decentral" and (new := _PATHS.get(".".join(parts[:length]))):
            new_path = ".".join([package, new, *parts[length:]])
            return find_new_path(new_path) or new_path  # it may have moved again
    return None


class _ReportPackage(ModuleType):
    """Keeps `decentral.report(...)`, the old name of `log_metrics`, callable once the package has taken that name."""

    def __call__(self, **values: Any) -> None:
        import_module("decentral").log_metrics(**values)


class _Forwarder:
    """Finder and loader of old paths."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:  # noqa: ARG002
        if (new := find_new_path(name)) is None or (spec := find_spec(new)) is None:
            return None
        loader: Any = self
        return ModuleSpec(name, loader, loader_state=spec, is_package=spec.submodule_search_locations is not None)

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create the module."""

    def exec_module(self, module: Any) -> None:
        new = import_module(module.__spec__.loader_state.name)
        old_names = OLD_NAMES.get(module.__name__.removeprefix("decentral."), {})
        if not old_names and not hasattr(new, "__path__"):
            sys.modules[module.__name__] = new
            return
        # A package stays one of its own, since its modules may have gone to different ones.
        for old_name, name in old_names.items():
            holder, _, name = name.rpartition(":")
            setattr(module, old_name, getattr(import_module(holder) if holder else new, name))
        module.__all__ = [*getattr(new, "__all__", ()), *old_names]
        module.__getattr__ = lambda name: getattr(new, name)
        if module.__name__ == "decentral.report":
            module.__class__ = _ReportPackage

    def get_code(self, name: str) -> CodeType | None:
        """Return the code for `python -m`."""
        spec: Any = find_spec(find_new_path(name) or name)
        return spec.loader.get_code(spec.name)  # type: ignore[no-any-return]


def install() -> None:
    """Let old paths be imported."""
    sys.meta_path.insert(0, _Forwarder())
