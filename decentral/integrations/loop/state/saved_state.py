"""Saves and loads the algorithm's state of a wrapped model, for `decentral.state_dict` and `load_state_dict`.

The saved dict has these keys:

    version            the version of this format
    node, nodes        the number of this node, and how many nodes the job has
    round, origin      the number of rounds completed, and the round in which the algorithm last started anew
    method             description of the algorithm and its topology (`method_description`)
    layout             checksum of the trained parameters' shapes
    weights            checksums of the weights that the state belongs to (`load_detection`), or None
    algorithm, tree    the State's fields, as tensors by name and their structure (`state_serialization`); without the
                       model and the local optimizer, which have state dicts of their own
    rank, ranks        only for a node of several ranks: the index of this rank, and how many ranks the node has
    job_step           only for asynchronous methods: the mean number of steps of a node
    data               only after `optimizer.epoch` or `batches`: the node's position in its data (`data/feed.py`)
    loop               the latest loop of `optimizer.steps`, or None (`steps/resumption.py`); not in 0.5 and earlier
    job                only with `survive`: a random name of the job
    plan               only for a planned topology: the text of the plan's file
    resets             only if the loop has reset parameters: the time of each parameter's last reset (`ResetLog`)
    unrounded          only for parameters of 16 bits: the float32 vector from which the parameters are rounded

Version 1 lacks `origin`, `layout`, `weights` and `tree`, and its `algorithm` holds the State's fields themselves.
"""

import warnings
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any
from zlib import crc32

from torch import Tensor

from decentral.errors import ConfigError, Notice, find_stack_level
from decentral.integrations.loop.arguments.method_description import (
    describe_algorithm,
    find_difference,
    find_kept_options,
)
from decentral.integrations.loop.arguments.plans import Plan
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.interface.algorithm import Algorithm
from decentral.runtime.launch.world import World
from decentral.runtime.method_state import get_own_fields, pack_fields
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.replica.replica import Replica

VERSION = 2
_KEYS = {"version", "node", "nodes", "method", "round", "algorithm"}  # the keys that every version has


def is_saved_state(value: object) -> bool:
    """Return whether a value has the form of what `decentral.state_dict` returns."""
    return isinstance(value, Mapping) and value.keys() >= _KEYS


@dataclass(frozen=True)
class StateSaver:
    """Saves and loads the state of one wrapped model's algorithm on this node."""

    world: World
    watcher: Watcher
    plan: Plan

    @property
    def replica(self) -> Replica:
        return self.watcher.replica

    @property
    def model(self) -> FlatModel:
        return self.replica.model

    def save(self) -> dict[str, Any]:
        """Return a copy of the state in CPU memory, which `torch.load` reads with `weights_only=True`.

        Raises:
            ConfigError: a round is under way that has already changed the model or sent messages, or the state has a
                field that cannot be stored.
        """
        self._end_begun_round("saved")
        graph = self.plan.node_plan.topology
        ranks = self.world.ranks
        loads = self.watcher.loads
        return {
            "version": VERSION,
            "node": self.world.rank,
            "nodes": self.world.size,
            "method": self.plan.description,
            "layout": self._compute_layout_checksum(),
            "weights": loads.detector.list_checksums() if loads.can_be_stale else None,
            **self.watcher.state_dict(),
            **({"rank": ranks.index, "ranks": ranks.size} if ranks.size > 1 else {}),
            **({"plan": graph.plan.to_yaml()} if graph and graph.plan else {}),
        }

    def load(self, saved: Mapping[str, Any]) -> None:
        """Load a state that `save` returned on this node. Fields that are missing in it get their initial values.

        If the state is from a job with another number of nodes or another plan, only its round is taken, and the
        algorithm starts anew in that round.

        Raises:
            ConfigError: the state is of another node, method or model, or a round is under way.
        """
        self._end_begun_round("loaded")
        self._check_form(saved)
        if change := self._describe_other_job(saved):
            self._load_step(saved, change)
            return
        self.check(saved)
        self._keep_earlier_defaults(saved)
        fields = get_own_fields(self.replica.state)
        if saved["version"] == 1:
            packed = pack_fields(dict(saved["algorithm"]), self.replica.state)
            tensors = {
                name: self._widen(tensor, fields.get(name.split(".")[0]))
                for name, tensor in packed["algorithm"].items()
            }
            saved = {**saved, **packed, "algorithm": tensors}
        loaded_fields = self.replica.load_state_dict(saved)
        if self.watcher.loads.can_be_stale:
            is_partial = len(loaded_fields) < len(fields)
            self.watcher.loads.see_state(saved.get("weights"), loaded_fields if is_partial else None)

    def _keep_earlier_defaults(self, saved: Mapping[str, Any]) -> None:
        """Go on with the defaults that a state was trained with, where the script leaves their options unset."""
        plan = self.plan
        kept = find_kept_options(saved["method"], plan.options)
        if not kept:
            return
        assert isinstance(plan.options, Algorithm)
        options = replace(plan.options, **kept)
        plan.description = plan.description.replace(describe_algorithm(plan.options), describe_algorithm(options))
        plan.options = options
        plan.node_plan = replace(plan.node_plan, algorithm=replace(plan.node_plan.algorithm, **kept))
        self.watcher.replace_method(plan.node_plan.algorithm)

    def _describe_other_job(self, saved: Mapping[str, Any]) -> str:
        """Return how the job that saved a state differs from this job, such as "4 nodes" or "another plan".

        The text is empty if nodes and plan are the same, and also if the state is from another method.
        """
        difference = find_difference(saved["method"], self.plan.description, self.plan.options)
        if difference is not None and difference.key == "algorithm":
            return ""
        if self._has_averaged_local_parameters(saved):
            return "local parameters that were averaged"
        if saved["nodes"] != self.world.size:  # options that follow from the graph may differ too
            return f"{saved['nodes']} nodes"
        if self.world.transport.survive and saved["node"] != self.world.rank and "job" in saved:
            return f"this host as node {saved['node']}"
        graph = self.plan.node_plan.topology
        has_plans = "plan" in saved and graph is not None and graph.plan is not None
        has_other_topology = difference is not None and difference.key == "topology"
        return "another plan" if has_plans and has_other_topology else ""

    def _load_step(self, saved: Mapping[str, Any], change: str) -> None:
        """Take only the round from another job's state, and restart the algorithm; `change` is for the notice."""
        if not self._has_averaged_local_parameters(saved):
            self._check_layout(saved)
            self.model.load_unrounded(saved.get("unrounded"))
        self._keep_earlier_defaults(saved)
        self.replica.round = int(saved["round"])
        self.replica.restart()
        if self.world.speaks_for_job:
            line = f"the checkpoint is from a job with {change}, so nodes resume only their models and optimizers"
            warnings.warn(line, Notice, stacklevel=find_stack_level())

    def _widen(self, tensor: Tensor, field: object) -> Tensor:
        """Convert a tensor of version 1, when algorithms worked in the parameters' dtype, to the dtype of x.

        A tensor is kept if its dtype differs from the parameters', or equals that of the State's present `field`.
        """
        is_kept = tensor.dtype != self.model.dtype or (isinstance(field, Tensor) and field.dtype == tensor.dtype)
        return tensor if is_kept else tensor.to(self.model.x.dtype)

    def _compute_layout_checksum(self) -> int:
        return crc32(repr([block.shape for block in self.model.layout]).encode())

    def _has_averaged_local_parameters(self, saved: Mapping[str, Any]) -> bool:
        """Return whether a state is of this model under release 0.4 or earlier, which exchanged what DDP ignores."""
        model = self.model
        trained = set(map(id, (*model.parameters, *model.local_tensors.parameters)))
        parameters = [each for each in model.module.parameters() if id(each) in trained and each.requires_grad]
        checksum = crc32(repr([tuple(parameter.shape) for parameter in parameters]).encode())
        return len(parameters) > len(model.parameters) and saved.get("layout") == checksum

    def _check_form(self, saved: Mapping[str, Any]) -> None:
        """Raise ConfigError unless `saved` is a state from `decentral.state_dict`, in a known version."""
        if not is_saved_state(saved):
            content = f"the keys {list(saved)[:4]}" if isinstance(saved, Mapping) else f"a {type(saved).__name__}"
            raise ConfigError(f"found {content} as the algorithm's state; pass what decentral.state_dict returned")
        if saved["version"] not in (1, VERSION):
            raise ConfigError(
                f"found a checkpoint with version {saved['version']!r}; required: at most {VERSION}; update decentral"
            )

    def check(self, saved: Mapping[str, Any]) -> None:
        """Raise ConfigError unless `load` would take the whole of `saved`. Nothing is loaded."""
        self._check_form(saved)
        ranks = self.world.ranks
        place = {"nodes": self.world.size, "node": self.world.rank, "ranks": ranks.size, "rank": ranks.index}
        for key, required in place.items():
            if saved.get(key, required) != required:
                raise ConfigError(
                    f"found a checkpoint with {key} {saved[key]!r}; required: {required}; load on each rank what that "
                    "rank saved, or load only the model"
                )
        if difference := find_difference(saved["method"], self.plan.description, self.plan.options):
            if difference.key == "topology" and "plan" in saved:
                raise ConfigError(
                    'found a checkpoint with a different plan of streams; wrap with topology="auto", or load only the '
                    "model and the optimizer"
                )
            raise ConfigError(
                f"found a checkpoint whose `{difference.key}` is {difference.saved}; required: {difference.required}; "
                "call decentral.wrap with the arguments of the saved run, or load only the model and the optimizer"
            )
        self._check_layout(saved)

    def _check_layout(self, saved: Mapping[str, Any]) -> None:
        if saved.get("layout") not in (None, self._compute_layout_checksum()):
            raise ConfigError(
                "found a checkpoint of a model whose trained parameters have different shapes; wrap the same model, or "
                "load only the model"
            )

    def _end_begun_round(self, action: str) -> None:
        """Withdraw a round that a forward pass has begun, or raise ConfigError; the next pass begins the round again.

        Args:
            action: "saved" or "loaded", for the error message.
        """
        if not self.replica.withdraw():
            raise ConfigError(
                f"the algorithm's state cannot be {action} within a round, in which {self.plan.description} has "
                "already exchanged models; do it right after the model's own optimizer.step(), and run forward passes "
                "that do not train under model.eval() or torch.no_grad()"
            )
