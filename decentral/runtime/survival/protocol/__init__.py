"""How nodes go on without a neighbor, and take it back, under `transport.survive`.

Begin with `membership.py`. It makes every decision and has no threads, so real ranks and the simulator share it.

    decisions     membership.py, with its parts edge_table.py, link_policy.py, activity.py, partitions.py, bridges.py
    its terms     edges.py (a node's end of a link) and notices.py (what neighbors tell each other)
    real ranks    surviving_neighbors.py (the driver's view), rank_edge.py, liveness.py (the record in the store)
    collectives   surviving_group.py
    a return      readmission.py, with relinking.py for new links and `transport/state_transfer.py` for the state
    checkpoints   round_agreement.py

A node's `Membership` is the authority on a death. It keeps three records, which answer different questions:

    Edge.is_open      May this link be used? Any thread closes it, by `give_up`. The records below follow from that.
    Membership.lost   Does the method go on without this neighbor? Only the thread that steps changes it, at a point
                      where the method can cope. So it follows `is_open` with a delay.
    Census            Which nodes of the whole graph are gone? This is hearsay, which a living node corrects.

All other records are evidence or copies. A broken link (`Connection.fault`) and missing heartbeats (`Edge.heard_s`) are
evidence that is reported to the membership. The responder and the mixers copy `lost`. `Liveness` copies the census to
the job's store, for processes that have no membership or no links; supervisors add the exits that they have seen.
"""
