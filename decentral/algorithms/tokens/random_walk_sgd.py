"""Random-walk SGD, or Markov chain gradient descent (MCGD): the model walks, and each visit is one step.

With i_t the node of visit t = 0, 1, ... (`topology/walks/random_walk.py`), g_i its gradient at x and eta the learning
rate:

    x+ = x - eta (t + 2)^-q g_{i_t}(x)

`- g` represents a step of the optimizer that `step_by` selects, whose state travels with the model. A fraction mu_i of
all visits is at node i, so the method minimizes sum_i mu_i f_i. The mu_i are equal with the kernel `metropolis`, and
proportional to the degrees with `simple`. The method converges for 1/2 < q < 1; q = 0 keeps the learning rate of the
round.

With several tokens, nodes can estimate and regulate their number. Tokens fork if the estimate is below about twice
`fork_below`, and drop out if it is above twice `drop_above` (`topology/walks/token_population.py`). `loss` is the
probability that a visit loses its token.

Note: A node's loss counts by its fraction of the visits. With `kernel: simple`, that grows with its degree.

Reference: Sun, Sun and Yin 2018 (arXiv:1809.04216).
"""

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Self

from pydantic import Field
from torch import Tensor

from decentral.algorithms.tokens.population_control_round import PopulationControlRound
from decentral.algorithms.tokens.token import Token
from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.algorithms.tokens.token_optimizer import BUFFER_COUNTS, TokenOptimizer, TokenOptimizerName
from decentral.algorithms.tokens.token_round import TokenPopulation, TokenRound, TokenState, build_message_kinds
from decentral.errors import ConfigError
from decentral.interface.peer import Payload, Peer
from decentral.topology.topology import Topology
from decentral.topology.walks.token_population import PopulationControl, Sightings
from decentral.topology.walks.walk_steps import Floats


@dataclass(frozen=True, kw_only=True)
class RandomWalkSGD(TokenMethod):
    """Random-walk SGD, also Markov chain gradient descent (Sun, Sun and Yin 2018): each visit is one step."""

    beyond_paper: ClassVar[tuple[str, ...]] = ("compression", "every")

    every: Annotated[int, Field(ge=1)] = 1
    """tau: steps per visit, so that a token is sent once per tau gradients."""
    decay: Annotated[float, Field(ge=0, le=1)] = 0.0
    """q: visit t = 0, 1, ... uses the learning rate times (t + 2)^-q."""
    step_by: TokenOptimizerName = "sgd"
    """Optimizer of the model. The state of `heavy-ball` and `adam` travels with the model."""
    beta1: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """Momentum of heavy-ball, and the decay of adam's first moment."""
    beta2: Annotated[float, Field(ge=0, lt=1)] = 0.999
    """Decay of adam's second moment."""
    epsilon: Annotated[float, Field(gt=0)] = 1e-8
    """Added to the square root of the second moment, for `adam`."""
    fork_below: Annotated[float | None, Field(gt=0)] = None
    """Epsilon: tokens may fork if half their estimated number is below this; by default they do not. With 10 tokens, 2
    makes up for lost ones. `decentral topology population` tests a value."""
    drop_above: Annotated[float | None, Field(gt=0)] = None
    """Epsilon_2: a token drops out if half their estimated number is above this. Use at least three times
    `fork_below`."""
    loss: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Probability that a visit loses its token, to study the effect of lost tokens."""

    @property
    def has_varying_population(self) -> bool:
        return self.fork_below is not None or self.loss > 0

    @property
    def regulation(self) -> PopulationControl | None:
        """Rule by which tokens fork and drop out at the start of a round, with the probability of all its visits."""
        if self.fork_below is None:
            return None
        return PopulationControl(self.fork_below, self.drop_above, self.tokens, self.visits)

    @property
    def shares(self) -> Floats:
        """`(n,)` share of each node in all visits."""
        assert self.chain is not None, "call `for_topology` first"
        return self.chain.target

    def for_topology(self, graph: Topology) -> Self:
        if self.drop_above is not None and self.fork_below is None:
            raise ConfigError(
                f"found drop_above: {self.drop_above:g} alone; give fork_below too, or all tokens drop out"
            )
        _ = self.regulation  # checks the bounds of both
        return super().for_topology(graph)

    def init(self, x: Tensor, peer: Peer) -> TokenState:
        state = super().init(x, peer)
        if self.has_varying_population:
            first = range(self.tokens)
            state.crowd = TokenPopulation([*first], self.tokens, 0.0, Sightings(dict.fromkeys(first, 0)))
            for token in state.held.values():
                token.forked = False
        return state

    def read_momenta(self, of_optimizer: float) -> tuple[float, float]:  # noqa: ARG002
        return 0.0 if self.step_by == "sgd" else self.beta1, 0.0

    @property
    def round_class(self) -> type[TokenRound]:
        return PopulationControlRound if self.has_varying_population else super().round_class

    def kinds(self, x: Tensor) -> tuple[Payload, ...]:
        return (
            build_message_kinds(self.carried_tensors(x), forks=True)
            if self.has_varying_population
            else super().kinds(x)
        )

    @property
    def vector_count(self) -> int:
        return 1 + BUFFER_COUNTS[self.step_by]

    def steps_per_round(self, nodes: int) -> int:
        return super().steps_per_round(nodes) * self.every

    async def visit(self, state: Any, token: Token, peer: Peer) -> Tensor:
        model, *buffers = token.vectors
        x = state.x.copy_(model)
        optimizer, losses = TokenOptimizer(self.step_by, self.beta1, self.beta2, self.epsilon), []
        for number in range(token.visit * self.every + 1, (token.visit + 1) * self.every + 1):
            loss, gradient = await peer.gradient(x)
            rate = state.local.lr * (token.visit + 2) ** -self.decay
            optimizer.step(x, state.local.decay_(gradient), buffers, rate, number)
            losses.append(loss)
        model.copy_(x)
        return losses[0]
