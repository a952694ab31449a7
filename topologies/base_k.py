"""Base-(k+1) graph: a periodic sequence of graphs of degree at most k that averages exactly, for any number of nodes.

A period has at most 2 log n / log(k + 1) + 2 turns, with their own mixing weights (Takezawa et al. 2023,
arXiv:2305.11420, algorithms 1 to 3):

- Hyper-Hypercube, for n = n_1 n_2 ... with factors up to k + 1: in turn l, the nodes whose indices differ only in
  digit l average with each other.
- Simple Base, for n = a_1 (k + 1)^p_1 + a_2 (k + 1)^p_2 + ... with p_1 > p_2 > ...: part l has a_l pieces of
  (k + 1)^p_l nodes. First each part averages internally. Then parts 1, 2, ... exchange in order with the nodes of the
  later parts, so that each of the part's pieces, and the later parts together, have the global mean. Finally each piece
  averages internally.
- Base, for n = p q, where p has all factors up to k + 1: each of p blocks of q nodes averages by Simple Base. Then the
  nodes at the same position in all blocks average by Hyper-Hypercube. If Simple Base on all n nodes takes no more
  turns, it is used instead.

Some nodes therefore have no neighbor in some turns. With `idle=False`, as in the authors' code, these nodes repeat
turns of their own part, and the nodes that do not exchange with another part average with each other. Without training
their models are already equal, so the average stays exact; with training, their models stay closer together.
"""

from collections.abc import Iterable, Sequence
from functools import cache
from itertools import combinations

import networkx as nx

WEIGHTS = "given"

Turn = dict[tuple[int, int], float]
"""The weights of a turn's edges."""


def build(nodes: int, *, k: int = 1, idle: bool = True) -> list[nx.Graph]:
    """`k` is the maximum degree in a turn; with `idle=False`, almost all nodes have neighbors in every turn."""
    if k < 1:
        raise ValueError(f"k={k}; a node needs 1 neighbor or more in a turn")
    turns = (base if idle else busy_base)(list(range(nodes)), k + 1) or [{}]
    graphs = [nx.empty_graph(nodes) for _ in turns]
    for graph, turn in zip(graphs, turns, strict=True):
        graph.add_weighted_edges_from((i, j, weight) for (i, j), weight in turn.items())
    return graphs


def base(nodes: list[int], most: int) -> list[Turn]:
    """Algorithm 3, where `most` is k + 1."""
    blocks = _blocks(nodes, most)
    inside = _together([simple_base(block, most) for block in blocks])
    across = _together([hyper_hypercube(list(same), most) for same in zip(*blocks, strict=True)])
    return min(simple_base(nodes, most), inside + across, key=len)


def busy_base(nodes: list[int], most: int) -> list[Turn]:
    """Algorithm 3 without idle nodes."""
    blocks, whole = _blocks(nodes, most), busy_simple_base(nodes, most)
    if len(blocks) in (1, len(nodes)):
        return whole
    inside = _together([busy_simple_base(block, most) for block in blocks])
    across = _together([_ascending_hypercube(list(same), most) for same in zip(*blocks, strict=True)])
    return whole if len(whole) < len(inside + across) else inside + across


def _blocks(nodes: list[int], most: int) -> list[list[int]]:
    """Blocks whose number takes all factors up to `most`."""
    rest = len(nodes)
    for prime in range(2, most + 1):
        while rest % prime == 0:
            rest //= prime
    return [nodes[first : first + rest] for first in range(0, len(nodes), rest)]


def hyper_hypercube(nodes: list[int], most: int) -> list[Turn]:
    """Algorithm 1: a turn for each factor of the number of nodes, which averages groups of that size."""
    return _hypercube(nodes, _factors(len(nodes), most) or ())


def _ascending_hypercube(nodes: list[int], most: int) -> list[Turn]:
    """Algorithm 1 with the factors in the order of the authors' program; one empty turn for a single node."""
    factors, rest = [], len(nodes)
    for factor in range(most, 1, -1):
        while rest % factor == 0:
            factors, rest = [factor, *factors], rest // factor
    return _hypercube(nodes, factors) or [{}]


def _hypercube(nodes: list[int], factors: Sequence[int]) -> list[Turn]:
    turns, stride = [], 1
    for factor in factors:
        groups = (nodes[at : at + factor * stride : stride] for at in _starts(len(nodes), stride, factor))
        turns.append({pair: 1 / factor for group in groups for pair in combinations(group, 2)})
        stride *= factor
    return turns


def simple_base(nodes: list[int], most: int) -> list[Turn]:
    """Algorithm 2."""
    if _factors(len(nodes), most) is not None:
        return hyper_hypercube(nodes, most)
    parts = _parts(nodes, most)
    turns = _together([hyper_hypercube(_flat(part), most) for part in parts])
    opening = len(turns)
    for giver, part in enumerate(parts):
        spreading = _together([hyper_hypercube(piece, most) for piece in part])
        turns = _together([turns, [{}] * (opening + giver) + [_given(parts[giver:]), *spreading]])
    return turns


def busy_simple_base(nodes: list[int], most: int) -> list[Turn]:
    """Algorithm 2 without idle nodes."""
    if _factors(len(nodes), most) is not None:
        return _ascending_hypercube(nodes, most)
    parts = _parts(nodes, most)
    averaging = [_ascending_hypercube(_flat(part), most) for part in parts]
    spreading = [
        averaging[number] if len(_flat(part)) < most else _together([_ascending_hypercube(p, most) for p in part])
        for number, part in enumerate(parts)
    ]
    opening = len(averaging[0])
    turns = [_merged(cycle[at % len(cycle)] for cycle in averaging) for at in range(opening)]
    for giver in range(1 + len(spreading[0])):
        # Parts that have given spread the mean; the last part has nobody to give to.
        done = range(len(parts) if giver >= len(parts) - 1 else giver)
        given = _given_from_ends(parts[giver:], most) if giver < len(parts) - 1 else {}
        spread = [spreading[n][(giver - n - (n < len(parts) - 1)) % len(spreading[n])] for n in done]
        turns.append(_merged([given, *spread]))
    return turns


def _given_from_ends(parts: list[list[list[int]]], most: int) -> Turn:
    """As `_given`, from the last nodes of each piece on; those that do not give average in groups of `most`."""
    pieces, others = parts[0], [node for part in reversed(parts[1:]) for node in _flat(part)]
    size = sum(map(len, pieces))
    weight = size / (len(pieces) * (size + len(others)))
    turn = {(piece[-1 - place], other): weight for place, other in enumerate(others) for piece in pieces}
    rest = [node for piece in pieces for node in piece[: len(piece) - len(others)]]
    groups = [rest[at : at + most] for at in range(0, len(rest), most)]
    return turn | {pair: 1 / len(group) for group in groups for pair in combinations(group, 2)}


def _flat(part: list[list[int]]) -> list[int]:
    return [node for piece in part for node in piece]


def _merged(turns: Iterable[Turn]) -> Turn:
    return {pair: weight for turn in turns for pair, weight in turn.items()}


def _given(parts: list[list[list[int]]]) -> Turn:
    """The first part gives to all others: each of those takes from one node of each piece, no node giving twice."""
    pieces, others = parts[0], [node for part in parts[1:] for node in _flat(part)]
    size = sum(map(len, pieces))
    weight = size / (len(pieces) * (size + len(others)))
    return {(piece[place], other): weight for place, other in enumerate(others) for piece in pieces}


def _parts(nodes: list[int], most: int) -> list[list[list[int]]]:
    """The nodes by the digits of their number to the base `most`, the highest first: for each, that many pieces."""
    parts, at, size = [], 0, 1
    while size * most <= len(nodes):
        size *= most
    while size:
        digit = (len(nodes) - at) // size
        if digit:
            parts.append([nodes[at + piece * size : at + (piece + 1) * size] for piece in range(digit)])
        at, size = at + digit * size, size // most
    return parts


def _together(sequences: list[list[Turn]]) -> list[Turn]:
    """Sequences of turns side by side, on different nodes; those of one length or less end early."""
    length = max(map(len, sequences))
    return [
        {pair: w for turns in sequences if at < len(turns) for pair, w in turns[at].items()} for at in range(length)
    ]


def _starts(nodes: int, stride: int, factor: int) -> list[int]:
    return [block + at for block in range(0, nodes, stride * factor) for at in range(stride)]


@cache
def _factors(number: int, most: int) -> tuple[int, ...] | None:
    """The fewest factors up to `most` that make the number, the largest first; None where there are none."""
    if number == 1:
        return ()
    rests = ((factor, _factors(number // factor, most)) for factor in range(most, 1, -1) if number % factor == 0)
    found = [(factor, *rest) for factor, rest in rests if rest is not None]
    return min(found, key=len, default=None)
