"""What a node sends over its links. `RankDriver` passes each effect to one of four classes; a run uses only one.

    exchanges.py    in rounds: both ends know what travels, and when
    messages.py     at any time: every message is queued until the node asks for it; a sender may wait
    pushes.py       at any time: only the newest value is kept, at both ends; a sender never waits
    responses.py    at any time: every message is answered in the background; a sender never waits

Begin with `exchanges.py`, whose transfers over NCCL `group_launches.py` begins. The other three share `channel.py`,
which reads and checks frames, and ends links. `uplink.py` measures how fast the node can send.
"""
