"""A job in virtual time. Ranks run their real code; the clock, threads and whatever touches a socket are stand-ins.

network      the time, the hosts and the partitions
threads      threads, events, locks and queues that wait in that time
hosts        a host's replica of the store
links        the link between two processes
process      a process's membership and its ends of links
readmission  how a process makes links and comes back
effects      carries a method's exchanges, messages and pushes
responses    calls a method's responder
stand_ins    puts these parts in the place of the real ones
rank         a process with the real driver
core_rank    a rank that calls the real core from a loop of its own
observer     what a schedule may watch
"""
