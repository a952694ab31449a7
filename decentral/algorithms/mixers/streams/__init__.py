"""Mixers whose groups of neighbors average the model fragment by fragment, while training goes on."""
