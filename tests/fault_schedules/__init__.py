"""Random schedules of faults in virtual time, with invariants.

`simulation` has hosts, links and processes with the real membership, coordination and replicas of the store. Three
kinds of schedule run on it. They differ in what they draw, in their ranks' script, and in what they watch:

    jobs        a script that loads, trains, saves, averages and exits, under supervisors
    methods     every method that survives failures, with what it conserves
    streams     the arithmetic of free-running streams, on very slow links
"""
