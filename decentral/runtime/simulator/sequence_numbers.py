"""Sequence numbers of messages on their links, by which duplicates after lost acknowledgments are recognized."""

from collections import Counter


class SequenceNumbers:
    """Sequence numbers of all links, by sender and receiver."""

    def __init__(self) -> None:
        self._sent: Counter[tuple[int, int]] = Counter()
        self._due: Counter[tuple[int, int]] = Counter()  # number of the next message to arrive

    def next(self, sender: int, receiver: int) -> int:
        """Count a new message on a link, and return its number."""
        number = self._sent[sender, receiver]
        self._sent[sender, receiver] += 1
        return number

    def count_sent(self, sender: int, receiver: int) -> int:
        """Return how many messages have been sent on a link."""
        return self._sent[sender, receiver]

    def restore(self, sender: int, receiver: int, sent: int) -> None:
        """Restore a link on which `sent` messages have been sent, all of which have arrived."""
        self._sent[sender, receiver] = sent
        self._due[sender, receiver] = sent

    def is_new(self, sender: int, receiver: int, number: int) -> bool:
        """Record the arrival of a message, and return whether it is the first copy. A link keeps messages in order."""
        due = self._due[sender, receiver]
        assert number <= due, f"message {number} from node {sender} to node {receiver} came before message {due}"
        if number < due:
            return False
        self._due[sender, receiver] += 1
        return True
