"""The health of a running job: its status, and what is done about a bad step or a host in trouble.

Begin with `node_health.py`, which joins the parts for one rank.

status                                      `decentral status`, from the nodes' reports (`coordination/reports.py`)
spike_guard, change_meter, corroboration    keep one node's bad step from reaching the other nodes
own_trouble                                 errors of one host, such as a full disk
waiting                                     advice for a job that waits for its links
announcements, progress_lines               lines for the user
"""
