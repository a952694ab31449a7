"""Restarts the algorithm from weights that the script has loaded without the algorithm's state.

A `State` holds anchors, public copies and earlier models, so the algorithm would mistake a load for a step. Such a
State is called stale. Before the first step, any change of the weights makes the State stale; later, only a
`load_state_dict` that leaves other weights does. Much of a State is valid only together with the neighbors' States, so
the ranks vote in their next step:

    all ranks vote    all States begin anew, and from one common model if the algorithm needs that
    only some vote    these ranks renew the copies of their own models in their States, and keep the rest

If all ranks vote, an asynchronous method first ends its segment, so that no message with the earlier weights is left.
Until that next step, the loaded weights are what the node contributes to an average, and what it ends with.

A synchronous method that carries only the model from round to round has nothing to restart, and needs no vote. A load
matters to it only in a round that has communicated already, as before the body of `optimizer.steps`, because that round
would add the differences between the earlier models to the loaded one. Such a round leaves its gradient out, and runs
to its end, since the neighbors take part in it. The loaded weights are then written over its result.
"""

import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor, nn

from decentral.errors import ConfigError, ExcludedNodeError, LostBarrierError, Notice, find_stack_level
from decentral.integrations.loop.state.votes import Vote, Votes
from decentral.integrations.loop.watch.first_gradient import fingerprint
from decentral.integrations.loop.watch.load_detection import Load, LoadDetector
from decentral.integrations.loop.watch.weight_copies import find_weight_copies
from decentral.runtime.launch.world import World
from decentral.runtime.replica.replica import Replica


@dataclass(eq=False)
class NewStart:
    """Lets the algorithm of one wrapped model on this node go on from weights that the script has loaded.

    The `Watcher` calls the methods that are named for moments of a round.

    Args:
        is_in_loop: returns whether the script is within a loop of `optimizer.steps`.

    Attributes:
        can_be_stale: whether the method relies on more than this node's model between two rounds: on a memory, on a
            common start, or on messages in flight.
    """

    world: World
    replica: Replica
    is_in_loop: Callable[[], bool]
    detector: LoadDetector = field(init=False)
    can_be_stale: bool = field(init=False)
    _is_first: bool = field(init=False)  # whether the State can be stale, and no step has been taken with it
    _fingerprint: tuple[float, float] | None = None  # of the weights when last seen, before the first step
    _load: Load = Load.NOTHING  # the load that the ranks have yet to agree on
    _weights: Tensor | None = None  # (d,) a copy of the loaded weights, since a round may mix x before its step
    _is_stale: bool = False  # whether the State belongs to other weights than `_weights`
    _loaded_fields: Collection[str] | None = None  # the fields of a loaded State, if it lacks some fields
    _after_round: Callable[[], None] | None = None  # a restart that has to wait for the end of the round
    _version_after_round: int = -1  # torch's version of x, which the method's writes raise and the script's do not
    _is_keeping: bool = False  # within `keep_written_weights`, which leaves a restart to the next step

    def __post_init__(self) -> None:
        self.model = self.replica.model
        self._votes = Votes(self.world, self.replica)
        self.detector = LoadDetector(self.model)
        self.can_be_stale = self.replica.has_memory or self.replica.needs_one_start or self.replica.is_asynchronous
        self._is_first = self.can_be_stale
        self._fingerprint = fingerprint(self.model.x) if self._is_first else None
        self._forget_loads()

    def _forget_loads(self) -> None:
        """Take the present weights for those of the State, as after a round."""
        self.detector.end_round()
        if self.can_be_stale:
            self.detector.watch()

    def see_load(self, module: nn.Module | None) -> None:
        """Note that weights are about to be loaded into `module`, or with None into any part of the model.

        Loads are ignored while the model holds the average of all nodes.
        """
        if not self.replica.is_suspended:
            self.detector.see_load(module)

    def has_loaded_weights(self) -> bool:
        """Return whether the model has weights that were loaded since the last round."""
        if self.replica.is_suspended:
            return False
        if not self._is_first:
            return self.detector.has_loaded_weights()
        self.replica.read_weights()
        return self.detector.has_news or fingerprint(self.model.x) != self._fingerprint

    def _has_written_weights(self) -> bool:
        """Return whether the script has changed the weights within a segment, by a load or in any other way."""
        replica = self.replica
        if not replica.node.is_in_segment or replica.works_on_request or replica.is_suspended:
            return False
        # A change of the weights is the script's only if the method has not written x since the last round.
        return self.model.x._version == self._version_after_round and self.detector.has_other_weights()

    @contextmanager
    def keep_written_weights(self) -> Iterator[None]:
        """If the script has loaded or written weights since the last round, restore them at the end of the context.

        Within it, the method may finish its communication, which would overwrite those weights. Within a segment, all
        ranks of the node must enter together.
        """
        node = self.replica.node
        may_overwrite = node.is_in_segment or self.model.held_vector is not self.model.x
        has_loaded = may_overwrite and self.has_loaded_weights()
        has_written = not has_loaded and self._has_written_weights()
        if node.is_in_segment:
            loaded_by_rank, written_by_rank = self.replica.ranks.agree("the end of a segment", has_loaded, has_written)
            has_loaded = any(loaded_by_rank)
            has_written = any(written_by_rank)
        if not (has_loaded or has_written):
            yield
            return
        weights = self.model.held_vector.to("cpu", copy=True)
        if node.is_in_segment:
            if has_loaded:
                self.detector.see_outdated_state()
            node.algorithm.follow_jump(node.state)
        self._is_keeping = True
        try:
            yield
        finally:
            self._is_keeping = False
            node.driver.finish_exchanges()  # a round that has begun may still be sending x
            self.model.write_weights(weights)

    def see_state(self, checksums: Collection[int] | None, loaded_fields: Collection[str] | None) -> None:
        """Note that the algorithm's state was loaded.

        Args:
            checksums: checksums of the weights that the state belongs to; None if they are unknown.
            loaded_fields: names of the fields that were loaded; None if all fields were.
        """
        self.detector.see_state(checksums)
        self._is_first = self.replica.round == 0
        self._fingerprint = None
        self._loaded_fields = loaded_fields
        self._load = Load.NOTHING
        self._weights = None
        self._is_stale = False

    def forget(self) -> None:
        """Forget all loads, because the node has just taken its model and state from another node or a restart."""
        self._is_first = False
        self._load = Load.NOTHING
        self._weights = None
        self._is_stale = False
        self._loaded_fields = None
        self._forget_loads()

    def before_loop(self) -> None:
        """Handle loads before a loop of `optimizer.steps`, which all ranks begin."""
        if self.replica.works_on_request and not self.replica.is_running:
            # Agree now: within the loop, there is no point that all nodes are sure to reach.
            self.before_round()
            self.before_gradient()
            self._agree_on_restart()
            self._forget_loads()
        elif self.replica.is_asynchronous and self.detector.has_state and self._classify() is Load.SAME:
            self._forget_loads()  # messages move the weights even in a loop that has no step left

    def _classify(self) -> Load:
        return self.detector.classify_together(self.world.ranks)

    def before_round(self) -> None:
        """Look for a load, and restart the method at once if no other node has to agree."""
        self._detect_load()
        if self._loaded_fields is not None:
            self.replica.restart(keep=self._loaded_fields)
            self._loaded_fields = None
        if self._is_stale and (self._is_first or self.world.size == 1):  # no other node depends on this State
            self.replica.restart()
            self._is_stale = False
        if self._is_first or self._load is Load.NOTHING:
            return
        if self.replica.works_on_request:
            self._refuse_load_within_loop()
        elif self.replica.is_asynchronous:  # agree before the round sends the loaded weights
            self._agree_on_restart()

    def _refuse_load_within_loop(self) -> None:
        """Raise ConfigError if other weights were loaded within `optimizer.steps`; forget a load of the same ones."""
        if not self.is_in_loop():
            return
        is_stale = self._is_stale
        self._load = Load.NOTHING
        self._weights = None
        self._is_stale = False
        if is_stale:
            raise ConfigError(
                f"found weights that node {self.world.rank} has loaded within `optimizer.steps`, where the next token "
                "or job would replace them; load them between two loops"
            )

    def before_gradient(self) -> None:
        """Note the weights with which a round awaits its gradient."""
        if self._is_first:
            self._fingerprint = fingerprint(self.model.x)
        if self.replica.node.effect_count and not self.detector.is_watching:
            self.detector.watch()

    def before_step(self) -> bool:
        """Restart the method if that is due, which withdraws the round; return whether to leave the gradient out."""
        return not (self._is_keeping or self.replica.works_on_request) and self._agree_on_restart()

    def _agree_on_restart(self) -> bool:
        """Agree with the other ranks on a restart, if one may be due; return whether to leave the gradient out."""
        self._detect_load()
        if not self._is_first and self._load is Load.NOTHING:
            return False
        has_loaded_weights = self._load is not Load.NOTHING and not self.detector.has_state
        self._is_first = False
        self._load = Load.NOTHING
        if self.replica.is_asynchronous:
            return self._agree_asynchronously(has_loaded_weights)
        is_changed = self._weights is not None
        is_stale = self._is_stale
        weights = self.model.x.clone() if self._weights is None else self._weights
        self._weights = None
        self._is_stale = False
        if not self.can_be_stale:
            return is_stale and self._run_between_rounds(partial(self.model.write_weights, weights), self._can_withdraw)
        vote = Vote(self.world.rank, is_changed, is_stale, self._can_withdraw, repr(fingerprint(weights)))
        with self.replica.report_wait(), self.replica.commit():
            votes = self._votes.gather_in_step(vote)
        if not self.world.ranks.any("a step", votes is None):
            assert votes is not None
            return self._restart_together(votes, weights)
        return is_stale and self._restart_alone(weights)

    def _agree_asynchronously(self, has_loaded_weights: bool) -> bool:
        """Do the work of `_agree_on_restart` for an asynchronous method, whose nodes need no common start."""
        weights = self._weights
        is_stale = self._is_stale
        self._weights = None
        self._is_stale = False
        if not is_stale and (not has_loaded_weights or self.world.size == 1):
            return False
        if weights is None:
            weights = self.model.held_vector.clone()
        self.detector.watch()
        restart = partial(self._restart_asynchronous_method, weights, is_stale)
        can_withdraw = not self.replica.is_running or self.replica.can_withdraw
        return self._run_between_rounds(restart, can_withdraw)

    def _restart_asynchronous_method(self, weights: Tensor, is_stale: bool) -> None:
        """Restart an asynchronous method on all nodes if all have loaded weights; otherwise renew this node's state."""
        if is_stale:  # streams go on while this node waits, and must not mistake the load for progress
            self._follow_alone(weights)
        step = 0 if self.is_in_loop() else self.replica.step_count  # in a loop, ranks' steps cannot be compared
        call = "its first step after a load"
        stale_nodes = self._votes.count_between_steps(call, step, says_yes=is_stale)
        if stale_nodes:
            self.replica.node.guard.forget()
            with suppress(ExcludedNodeError, LostBarrierError):  # the node restarts without those that are missing
                self.replica.drain()
            self.model.write_weights(weights)
            self.replica.restart()
        elif is_stale and stale_nodes is None:
            warnings.warn(
                f"node {self.world.rank} has loaded weights without the other nodes, so the method does not restart, "
                "and their models mix with the loaded one; to restart it, load on every rank, between two loops of "
                "`optimizer.steps` or after decentral.finish_steps",
                Notice,
                stacklevel=find_stack_level(),
            )

    def after_round(self) -> None:
        """Make a restart that had to wait for the end of the round, and watch for new loads."""
        if self._is_keeping:
            return
        if self._after_round is not None:
            restart = self._after_round
            self._after_round = None
            restart()
        self._forget_loads()
        self._version_after_round = self.model.x._version

    def _detect_load(self) -> None:
        """Find out whether the weights were replaced since the last call, and keep a copy of them if so."""
        if self._is_first:
            self.model.check_unchanged()  # also copies in the values assigned by `parameter.data = ...`
            self.replica.read_weights()
            is_changed = self.detector.has_news or fingerprint(self.model.x) != self._fingerprint
            if self.world.ranks.any("a step", is_changed):
                self._weights = self.model.held_vector.clone()
                self._is_stale = True
        elif self.detector.has_news:
            self._load = self._classify()
            self._is_stale = self._load is Load.OTHER
            if self._is_stale:
                # Otherwise a 16-bit number that the load left unchanged would keep its old float32 remainder.
                self.model.load_unrounded(None)
            self._weights = self.model.held_vector.clone() if self._is_stale else None
            if self._is_stale and self.detector.saved_checksums and self.replica.has_memory:
                warnings.warn(
                    f"node {self.world.rank} has loaded an algorithm state that belongs to different weights, so the "
                    "algorithm restarts from the model's weights; to resume, load the weights that were saved with "
                    "the state",
                    stacklevel=find_stack_level(),
                )
        self.detector.has_news = False

    def _restart_together(self, votes: list[Vote], weights: Tensor) -> bool:
        """Restart on all nodes if the votes require it; return whether the gradient must be left out."""
        changed = [vote for vote in votes if vote.is_changed]
        weights_differ = self.world.ranks.any("a step", len({vote.fingerprint for vote in votes}) > 1)
        needs_common_weights = bool(changed) and weights_differ and self.replica.needs_one_start
        has_stale_memory = self.replica.has_memory and any(vote.is_stale for vote in votes)
        if not needs_common_weights and not has_stale_memory:
            return False

        def restart() -> None:
            self.model.write_weights(
                self._compute_common_weights(changed, weights) if needs_common_weights else weights
            )
            self.replica.restart()

        can_withdraw = all(vote.can_withdraw for vote in votes)
        return self._run_between_rounds(restart, can_withdraw) or not torch.equal(self.model.x, weights)

    def _compute_common_weights(self, changed: list[Vote], weights: Tensor) -> Tensor:
        """Return the mean `(d,)` of the weights of the nodes in `changed`. All ranks call this together."""
        are_equal = len({vote.fingerprint for vote in changed}) == 1
        sources = [vote.node for vote in changed]
        if are_equal:  # a mean of equal numbers could round them
            sources = sources[:1]
        if self.world.speaks_for_job:
            start = f"the weights of node {sources[0]}" if are_equal else "the mean of the new weights"
            warnings.warn(
                "ranks have different weights, since some were loaded or changed, but the algorithm needs equal "
                f"initial weights; all ranks continue from {start}",
                Notice,
                stacklevel=find_stack_level(),
            )
        is_source = self.world.rank in sources
        return self.replica.compute_mean(weights if is_source else torch.zeros_like(weights), float(is_source))

    def _restart_alone(self, weights: Tensor) -> bool:
        """Go on from weights that not all nodes know to be new; return whether to leave the gradient out."""
        if self.replica.needs_equal_models:
            self.replica.end("weights were loaded on some ranks only")
            raise ConfigError(
                f"found weights that were loaded on node {self.world.rank} but not on all ranks, during training with "
                "a method that needs equal models; load them on every rank, between the same two steps"
            )
        if self.replica.needs_one_start:  # the neighbors hold the public copies too, which will follow the model
            return False
        return self._run_between_rounds(partial(self._follow_alone, weights), self._can_withdraw)

    def _follow_alone(self, weights: Tensor) -> None:
        self.model.write_weights(weights)
        self.replica.follow_weights(find_weight_copies(self.replica))

    @property
    def _can_withdraw(self) -> bool:
        return self.replica.can_withdraw or (self.replica.works_on_request and not self.replica.is_running)

    def _run_between_rounds(self, action: Callable[[], None], can_withdraw: bool) -> bool:
        """Run `action` outside of a round; return True if it has to wait until the round under way has ended.

        If `can_withdraw` is True, the round is withdrawn, and the action runs now.
        """
        if not can_withdraw:
            self._after_round = action
            return True
        self.replica.withdraw()
        action()
        return False
