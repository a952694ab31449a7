"""Keeps weights that the script loads while messages with the earlier weights are in flight.

In `optimizer.steps`, a round begins before the body of the loop. A method that overlaps communication has then sent its
model already, and would add the differences between the earlier models to the loaded model. This module serves methods
that carry only the model from round to round; `NewStart` serves the others.
"""

from torch import Tensor

from decentral.integrations.loop.model.flat_model import FlatModel
from decentral.integrations.loop.state.load_detection import Load, LoadDetector
from decentral.integrations.loop.steps.round_progress import RoundObserver, RoundProgress


class LoadWithinRound(RoundObserver):
    """Keeps weights that are loaded after a round has communicated, and before its `optimizer.step()`.

    Such a round leaves its gradient out, and still runs to its end, because the neighbors take part in it. The loaded
    weights are then written over its result. `WrappedModel` makes this object the observer of its rounds.

    Attributes:
        loads: the detector to which `WrappedModel` reports each load.
    """

    def __init__(self, model: FlatModel, rounds: RoundProgress) -> None:
        self.loads = LoadDetector(model)
        self._model = model
        self._rounds = rounds
        self._is_watching = False  # whether the round under way has communicated before its gradient
        self._loaded_weights: Tensor | None = None  # (d,)

    def before_gradient(self) -> None:
        self._is_watching = self._rounds.node.effect_count > 0
        if self._is_watching or self.loads.has_news:
            self.loads.reset()  # Earlier loads need no care, because this round has begun with their weights.

    def before_step(self) -> bool:
        """Copy the weights if other ones were loaded within this round; return True to leave the gradient out."""
        is_loaded = self._is_watching and self.loads.has_news
        if is_loaded and self.loads.classify_together(self._rounds.ranks) is Load.OTHER:
            self._loaded_weights = self._model.held_vector.clone()
        return self._loaded_weights is not None

    def after_round(self) -> None:
        if self._loaded_weights is not None:
            self._model.write_weights(self._loaded_weights)
            self._loaded_weights = None
