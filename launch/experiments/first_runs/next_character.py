"""The model of `unequal_links`: an MLP of about 17,000 parameters that predicts the next character of a text."""

from pydoc_data.topics import topics

from torch import Tensor, nn
from torch.nn.functional import pad

WINDOW = 4
"""Number of characters from which the next one is predicted."""
WIDTH = 64


class Perceptron(nn.Module):
    """Maps characters of `pydoc-topics`, `(b, context)`, to logits of the next ones, `(b, context, vocabulary)`."""

    def __init__(self) -> None:
        super().__init__()
        vocabulary = set("".join(topics.values()))  # it differs between versions of Python
        self.embedding = nn.Embedding(len(vocabulary), WIDTH // WINDOW)
        self.layers = nn.Sequential(
            nn.Linear(WIDTH, WIDTH),
            nn.ReLU(),
            nn.Linear(WIDTH, WIDTH),
            nn.ReLU(),
            nn.Linear(WIDTH, len(vocabulary)),
        )

    def forward(self, characters: Tensor) -> Tensor:
        windows = pad(characters, (WINDOW - 1, 0)).unfold(1, WINDOW, 1)  # (b, context, WINDOW)
        return self.layers(self.embedding(windows).flatten(2))
