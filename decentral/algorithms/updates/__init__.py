"""Update rules: how a node steps with its own gradient, and what it learns from a round's whole change."""
