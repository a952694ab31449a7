"""A job in virtual time. Its state machines and methods are the real ones; sockets, threads and collectives are not.

network     the time, the hosts and the partitions
hosts       a host's replica of the store
links       the link between two processes
process     a process's threads and membership, and how it makes links and comes back
effects     answers what a method awaits: exchanges, messages and pushes
responses   calls a method's responder
trainer     a process that steps a real `Node`, and waits in collectives
observer    what a schedule may watch
"""
