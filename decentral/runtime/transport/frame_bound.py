"""The size of the receives that a gloo or MPI link posts ahead, before it knows the size of the next frame.

A frame is one message with its header. To post a receive ahead is to begin it before its exchange begins.
"""

from dataclasses import dataclass


@dataclass(slots=True)
class FrameBound:
    """Upper bound on the frames of exchanges in one direction of a link.

    Both ends see the same sizes in the same order, so they raise the bound at the same frame, without a message.
    A send is matched to a receive by a tag, which gloo links derive from `nbytes`, and MPI links from `growths`. So a
    larger frame never meets a receive that was posted for an earlier bound.

    Args:
        nbytes: the bound; 0 if receives are not posted ahead, and then it is never raised.
        growths: how often the bound has been raised.
    """

    nbytes: int
    growths: int = 0

    def fit(self, size: int) -> bool:
        """Raise the bound if a frame of `size` bytes exceeds it; return whether it did."""
        if not 0 < self.nbytes < size:
            return False
        # By an eighth at least, since each growth leaves posted receives unused.
        self.nbytes = max(size, self.nbytes + self.nbytes // 8)
        self.growths += 1
        return True
