"""Fault schedules for asynchronous streams, whose responders run in an event loop of their own."""
