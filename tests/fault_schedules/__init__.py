"""Random schedules of faults in virtual time, with invariants.

`simulation` has hosts, links and threads, on which ranks run their real code. Three kinds of schedule use it. They
differ in what they draw, in what their ranks call, and in what they watch:

    jobs        a script under `decentral.wrap` that loads, trains, saves, averages and exits, under supervisors
    methods     the core with every method that survives failures, with what it conserves
    streams     the core with asynchronous streams, whose arithmetic is checked on very slow links
"""
