"""Paces the messages between processes of one machine to the rates and latencies of a network, without root."""
