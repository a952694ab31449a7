"""Secrets of jobs that are long enough to be accepted."""

SECRET = "common to the whole job"
OTHER_SECRET = "of another job or user"
