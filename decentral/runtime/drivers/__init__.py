"""Drivers, which run an algorithm's steps and answer its effects."""
