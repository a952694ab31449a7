"""Transports by their names in experiments. A transport is a kind of link between two neighbors.

To add a transport, add its file to `runtime/transport/media/` and a line here. The values of `transport.name`, the
links that `runtime/transport/connect.py` opens, and the transports of the contract tests all follow from this table.
"""

from typing import TYPE_CHECKING, Literal, NamedTuple


class TransportEntry(NamedTuple):
    """How a transport links a node to its neighbors.

    Each edge gets the first link that applies: NCCL, shared memory, or a link of the opener.

    Attributes:
        opener: `module:function` of an `Opener`, which `runtime/transport/connect.py` describes. None if the transport
            refuses the edges that are left.
        uses_nccl: whether NCCL links neighbors that have a GPU of their own.
        uses_shared_memory: whether shared memory links neighbors on the same host.
    """

    opener: str | None
    uses_nccl: bool = False
    uses_shared_memory: bool = False


_OPENERS = "decentral.runtime.transport.openers"

TRANSPORTS: dict[str, TransportEntry] = {
    "auto": TransportEntry(f"{_OPENERS}:open_mpi_or_gloo_links", uses_nccl=True, uses_shared_memory=True),
    "gloo": TransportEntry(f"{_OPENERS}:open_gloo_links"),
    "tcp": TransportEntry(f"{_OPENERS}:open_tcp_links"),
    "shared-memory": TransportEntry(None, uses_shared_memory=True),
    "mpi": TransportEntry(f"{_OPENERS}:open_mpi_links"),
    "nccl": TransportEntry(f"{_OPENERS}:open_gloo_links", uses_nccl=True),  # gloo only for a node without a GPU
}

if TYPE_CHECKING:  # a type checker cannot read a Literal that is computed
    TransportName = str
else:
    TransportName = Literal[tuple(TRANSPORTS)]
