"""Fault schedules for free-running streams, whose responders run in an event loop of their own."""
