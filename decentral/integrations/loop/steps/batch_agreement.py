"""Agreement on a batch size between two steps of the user's own loop."""

from time import monotonic

from decentral.errors import ConfigError
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.interface.guarantees import Guarantee, Part, check_parts
from decentral.runtime.batch_agreement import agree
from decentral.topology.mixing import Row

MAX_SIZE = 2**20  # an all-reduce in float32 returns sizes up to this one exactly


def agree_between_steps(wrapped: WrappedModel, size: int) -> int:
    """Return the largest size of this node and of all that it has a link to; see `decentral.agree_on_batch_size`."""
    rounds = wrapped.rounds
    driver = wrapped.driver
    node = wrapped.world.rank
    if not isinstance(size, int) or not 1 <= size <= MAX_SIZE:
        raise ConfigError(f"found {size!r}; required: a batch size from 1 to {MAX_SIZE}, such as sizes.wanted")
    algorithm = rounds.node.algorithm
    part = Part("agree_on_batch_size", needs=Guarantee.SIZE_AGREEMENT, remedy="let each node keep its own batch size")
    check_parts(part, algorithm.to_part(type(algorithm).__name__))
    rounds.check_can_begin()
    if not rounds.withdraw():
        raise ConfigError("found decentral.agree_on_batch_size within a round; call it right after optimizer.step()")
    size = int(rounds.ranks.max("decentral.agree_on_batch_size", size))
    neighbors = driver.linked_nodes
    row = Row(node, dict.fromkeys(neighbors, 0.0), neighbors)
    step = agree(algorithm, row, wrapped.world.size, size, wrapped.model.x.device)
    began = monotonic()
    with rounds.wait_since(began):
        largest = int(driver.communicate(step, rounds.round))
    rounds.waited_s += monotonic() - began
    return int(rounds.ranks.max("decentral.agree_on_batch_size", largest))
