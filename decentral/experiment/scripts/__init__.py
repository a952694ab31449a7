"""Compares methods in a program of the user's own, which `decentral.wrap` makes train by each of them."""
