"""How the ranks of a job agree, through the job's store. Begin with `barrier.py`.

There are three means. Each rank alone writes its *report*. Ranks *meet* at a call, by one rule for waiting. And what
must be chosen once is a *decision*, a key that can be written only once. These parts are state machines, without
threads or a clock, so real ranks and the simulation of faults share them:

    reports         what a rank tells of itself, and where it is in its script
    barrier         who has come to a call, and why another rank will not
    job_step        the job's step in an asynchronous run
    loop_end        how the ranks go on after an asynchronous loop of `optimizer.steps`
    data_position   how far each node is in an epoch, and which batches it takes
    ending          why the job ends, and how each rank has ended

These drive them in a real process:

    rank            `Coordination`, whose methods wait; the script's thread calls them
    reporter        the one thread, which sends the report and counts steps
    waits           polls a barrier, and tells the user of a long wait

Any node may have all nodes stop, by the interface in `stop`. It is implemented by:

    checkpoint_coordinator   over a tree of links
    synchronous_stop         for nodes that take the same steps
    asynchronous_stop        for nodes that have their own pace
"""
