"""The health of a running job: what its nodes report, and what is done about a bad step or a partition.

Begin with `node_health.py`, which joins the parts for one rank.

reports, reporter, status                   each node's report, the thread that sends it, and `decentral status`
spike_guard, change_meter, corroboration    keep one node's bad step from reaching the other nodes
quorum                                      which side of a partition has the job's model
own_trouble                                 errors of one host, such as a full disk
waiting                                     advice for a job that waits for its links
announcements, progress_lines               lines for the user
"""
