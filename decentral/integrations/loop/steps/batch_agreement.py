"""Implements `decentral.agree_on_batch_size`, which the user's loop calls between two steps."""

from time import monotonic

from decentral.errors import ConfigError
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.interface.guarantees import Guarantee, Part, check_parts
from decentral.runtime.batch_agreement import agree
from decentral.topology.mixing import Row

MAX_SIZE = 2**20  # an all-reduce in float32 returns sizes up to this one exactly


def agree_between_steps(wrapped: WrappedModel, size: int) -> int:
    """Return the largest batch size that this node or a node linked to it proposes.

    Args:
        size: the batch size that this rank proposes.

    Raises:
        ConfigError: the size is out of range, the method does not support the agreement, or a round has already changed
            or sent something.
    """
    replica = wrapped.replica
    driver = wrapped.driver
    node = wrapped.world.rank
    if not isinstance(size, int) or not 1 <= size <= MAX_SIZE:
        raise ConfigError(f"found {size!r}; required: a batch size from 1 to {MAX_SIZE}, such as sizes.wanted")
    algorithm = replica.node.algorithm
    part = Part("agree_on_batch_size", needs=Guarantee.SIZE_AGREEMENT, remedy="let each node keep its own batch size")
    check_parts(part, algorithm.to_part(type(algorithm).__name__))
    replica.check_can_begin()
    if not replica.withdraw():
        raise ConfigError("found decentral.agree_on_batch_size within a round; call it right after optimizer.step()")
    wrapped.watcher.common.may_differ = True  # the learning rate follows a size on which only neighbors agree
    size = int(replica.ranks.max("decentral.agree_on_batch_size", size))
    neighbors = driver.linked_nodes
    row = Row(node, dict.fromkeys(neighbors, 0.0), neighbors)  # only names the neighbors; nothing is mixed
    agreement = agree(algorithm, row, wrapped.world.size, size, wrapped.model.x.device)
    began = monotonic()
    with replica.report_wait():
        largest = int(driver.communicate(agreement, replica.round))
    replica.waited_s += monotonic() - began
    return int(replica.ranks.max("decentral.agree_on_batch_size", largest))
