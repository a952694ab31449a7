"""Sequence numbers of messages on their links, by which duplicates after lost acknowledgments are recognized."""

from collections import Counter


class SequenceNumbers:
    """Sequence numbers of all links, by sender and receiver."""

    def __init__(self) -> None:
        self._sent: Counter[tuple[int, int]] = Counter()
        self._due: Counter[tuple[int, int]] = Counter()

    def next(self, sender: int, receiver: int) -> int:
        """Return the number of the next message on a link."""
        number = self._sent[sender, receiver]
        self._sent[sender, receiver] += 1
        return number

    def count_sent(self, sender: int, receiver: int) -> int:
        """Return how many messages a link has had."""
        return self._sent[sender, receiver]

    def restore(self, sender: int, receiver: int, sent: int) -> None:
        """Set how many messages a link has had, all of which have arrived."""
        self._sent[sender, receiver] = self._due[sender, receiver] = sent

    def is_new(self, sender: int, receiver: int, number: int) -> bool:
        """Whether this is the first copy of a message to arrive; messages of a link arrive in order."""
        due = self._due[sender, receiver]
        assert number <= due, f"message {number} from node {sender} to node {receiver} came before message {due}"
        if number < due:
            return False
        self._due[sender, receiver] += 1
        return True
