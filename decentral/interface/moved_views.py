"""Views of a vector that mixing moves back and forth between a few places in memory."""

from collections.abc import Callable

from torch import Tensor

MAX_PLACES = 4
"""A vector moves between two or three frames of shared memory; the views of older places would only keep them alive."""


class MovedViews:
    """Keeps the views of each place, since making them anew takes a small model as long as its mixing."""

    def __init__(self) -> None:
        self._places: dict[int, tuple[list[Tensor], list[int]]] = {}  # by the vector's address: views, their addresses

    def find(self, vector: Tensor, build: Callable[[Tensor], list[Tensor]]) -> list[Tensor]:
        """Return the views of `vector: (d,)` at its present place; `build` makes them if they are not kept."""
        address = vector.data_ptr()
        views, addresses = self._places.get(address, ([], None))
        # `share_memory_` moves the storage of a view, as when a state dict is sent to another process.
        if [view.data_ptr() for view in views] != addresses:
            if len(self._places) == MAX_PLACES:
                self._places.clear()
            views = build(vector)
            self._places[address] = views, [view.data_ptr() for view in views]
        return views

    def clear(self) -> None:
        """Forget all views."""
        self._places.clear()
